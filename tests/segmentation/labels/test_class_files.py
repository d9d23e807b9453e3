"""Class files are read as tools and people write them."""

import random

import pytest

from midway_hub.segmentation.labels.class_files import read_class_file, read_classes

FILES = {
    "plain": ("classes.txt", "background\nsky\nroad\n"),
    "comment": ("classes.txt", "# my classes\n\nbackground\nsky\nroad\n\n"),
    "labelme": ("labels.txt", "__ignore__\n_background_\nsky\nroad\n"),
    "roboflow": ("_classes.csv", "Pixel Value, Class\n0, background\n1, sky\n2, road\n"),
    "roboflow renamed": ("classes.txt", "Pixel Value, Class\n0, background\n1, sky\n2, road\n"),
    "spreadsheet": ("_classes.csv", 'sep=;\nPixel Value;Class\n"0";"background"\n;\n1;sky;\n2;road\n'),
    "more columns": ("_classes.csv", "Title\nid,name,note\n0,background,x\n1,sky,\n2,road,y"),
    "cvat": ("labelmap.txt", "# label:color_rgb:parts:actions\nbackground:0,0,0::\nsky:7,1,1::\nroad:1,6,1::\n"),
    "camvid": ("label_colors.txt", "0 0 0\tbackground\n7 1 1\tsky\n1 6 1\troad"),
    "yolo list": ("data.yaml", "nc: 3\nnames: ['background', 'sky', 'road']\n"),
    "yolo mapping": ("data.yaml", "names:\n  0: background\n  2: road\n  1: sky\n"),
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(("name", "text"), FILES.values(), ids=FILES)
def test_formats(tmp_path, name, text, encoding):
    (tmp_path / name).write_text(text, encoding=encoding, newline="\n" if encoding == "utf-8" else "\r\n")
    classes = read_class_file(tmp_path / name).classes
    assert [(each.value, each.name.strip("_")) for each in classes] == [(0, "background"), (1, "sky"), (2, "road")]


@pytest.mark.parametrize(
    ("name", "text", "names"),
    [
        ("classes.txt", "#1 seed\n30 zone\n[bold]a: b\n", ["#1 seed", "30 zone", "[bold]a: b"]),
        ("_classes.csv", '0, "a, b"\n1, =c\n', ["a, b", "=c"]),
        ("_classes.csv", "0, tree, tall\n1, road\n", ["tree, tall", "road"]),
        ("data.yaml", "names: [no, 007]", ["no", "007"]),
    ],
)
def test_names_stay_text(tmp_path, name, text, names):
    (tmp_path / name).write_text(text)
    assert [each.name for each in read_class_file(tmp_path / name).classes] == names


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("_classes.csv", "Pixel Value, Class\n0, a\nx, b", "x, b"),
        ("_classes.csv", "Pixel Value, Class\n7, a\n7, b", "7"),
        ("_classes.csv", "Pixel Value, Class\nn/a, a\n1, b", "n/a"),
        ("labelmap.txt", "a:0,0,300::", "300"),
        ("labelmap.txt", "Title\na:0,0,0::", "Title"),
        ("data.yaml", "train: images", "data.yaml"),
    ],
)
def test_malformed(tmp_path, name, text, value):
    (tmp_path / name).write_text(text)
    with pytest.raises(ValueError, match=value):
        read_class_file(tmp_path / name)


def test_splits_must_agree(tmp_path):
    paths = [tmp_path / split / "_classes.csv" for split in ("train", "valid")]
    for path in paths:
        path.parent.mkdir()
        path.write_text(f"0, background\n1, {path.parent.name}")
    with pytest.raises(ValueError, match="valid"):
        read_classes(paths, ["_classes.csv"])


@pytest.mark.parametrize(
    "text",
    [
        "name,r,g,b\nroad,128,64,128\ncar,0,0,142",
        "B; G; R; Class_Name\n128; 64; 128; road\n142; 0; 0; car",
        'label\tcolor\tid\nroad\t#804080\t0\ncar\t"(0, 0, 142)"\t1',
    ],
)
def test_columns_are_found_by_their_headers(tmp_path, text):
    (tmp_path / "class_dict.csv").write_text(text)
    classes = [(each.value, each.name, each.colour) for each in read_class_file(tmp_path / "class_dict.csv").classes]
    assert classes == [(0, "road", (128, 64, 128)), (1, "car", (0, 0, 142))]


@pytest.mark.parametrize("row", ["car,0,0,300", "car,0,0", ",0,0,142"])
def test_a_malformed_row_below_headers_is_named(tmp_path, row):
    (tmp_path / "class_dict.csv").write_text(f"name,r,g,b\n{row}")
    with pytest.raises(ValueError, match=row):
        read_class_file(tmp_path / "class_dict.csv")


@pytest.mark.parametrize(
    "text",
    [
        "idx,name,r,g,b\n1,road,1,2,3\n4,car,0,0,9",
        "name,r,g,b,Grey Level\nroad,1,2,3,1\ncar,0,0,9,4",
        "label,name,color\n1,road,#804080\n4,car,#00008e",
        "class,meaning,color\n1,road,#804080\n4,car,#00008e",
        ",idx,name,color\n0,1,road,#804080\n1,4,car,#00008e",
        "idx,name,category_id\n1,road,7\n4,car,8",
        "id,classname,category\n1,road,flat\n4,car,vehicle",
        "id,supercategory,category\n1,flat,road\n4,vehicle,car",
        "id,name,color\n1,road,grey\n4,car,blue",
        "id,term,count\n1,road,70\n4,car,80",
        "Wert;Class;Color\n1;road;#804080\n4;car;#00008e",
        "1,road,#804080\n4,car,0,0,142",
    ],
)
def test_other_columns_are_ignored(tmp_path, text):
    assert read_table(tmp_path, text) == [(1, "road"), (4, "car")]


@pytest.mark.parametrize("header", ["id,term,category", "id,short,class", "id,title,class", "id,label,class"])
def test_two_columns_of_names_are_refused(tmp_path, header):
    with pytest.raises(ValueError, match=r"_classes\.csv") as error:
        read_table(tmp_path, f"{header}\n1,road,flat\n4,car,vehicle")
    assert all(repr(title) in str(error.value) for title in header.split(",")[1:])


def read_table(tmp_path, text):
    (tmp_path / "_classes.csv").write_text(text)
    return [(each.value, each.name) for each in read_class_file(tmp_path / "_classes.csv").classes]


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("7,road\n4,car", (7, 4)),
        ("Wert,Name\n7,road\n4,car", (7, 4)),
        ("index,name,id\n0,road,7\n1,car,4", (7, 4)),
        ("name,val,color\nroad,7,#804080\ncar,4,#00008e", (7, 4)),
        ("name,class_no,r,g,b\nroad,7,1,2,3\ncar,4,0,0,9", (7, 4)),
        ("class,gray_id,color\nroad,7,#804080\ncar,4,#00008e", (7, 4)),
        ("id,name,train_id\n7,road,0\n4,car,1", (7, 4)),
        ("value,name,id\n7,road,0\n4,car,1", (7, 4)),
        ("identifier,name,color\n7,road,#804080\n4,car,#00008e", (7, 4)),
        ("train_id,name,id\n0,road,7\n1,car,4", (7, 4)),
        ("name,id\nroad,7\ncar,4", (7, 4)),
        (",id,name\n0,7,road\n1,4,car", (7, 4)),
        ("index,id,name\n0,7,road\n1,4,car", (7, 4)),
        ("id,name,pixel value\n0,road,7\n1,car,4", (7, 4)),
        ("id,group,name\n7,flat,road\n4,vehicle,car", (7, 4)),
        ("category_id,note,category_name\n7,flat,road\n4,fast,car", (7, 4)),
        ("r,g,b,name\n1,2,3,road\n4,5,6,car", (0, 1)),
        ("name,r,g,b,code\nroad,1,2,3,RD\ncar,0,0,9,CR", (0, 1)),
        ("name,r,g,b,pixels\nroad,1,2,3,5040\ncar,0,0,9,5600", (0, 1)),
        ("name,color,masks,level,count\nroad,#804080,3,1,5\ncar,#00008e,9,2,6", (0, 1)),
        ("priority,name,color\n2,road,#804080\n1,car,#00008e", (0, 1)),
        ("idx,name,r,g,b\n7,road,1,2,3\n4,car,0,0,9", (7, 4)),
        ("name,color,label_value\nroad,#804080,7\ncar,#00008e,4", (7, 4)),
        ("name,label,color\nroad,7,#804080\ncar,4,#00008e", (7, 4)),
        ("class,meaning,color\n7,road,#804080\n4,car,#00008e", (7, 4)),
        ("id,term,class\n7,road,street\n4,car,street", (7, 4)),
    ],
)
def test_tables_of_earlier_releases(tmp_path, text, values):
    assert read_table(tmp_path, text) == list(zip(values, ("road", "car"), strict=True))


def test_extra_columns_in_any_order_change_nothing(tmp_path):
    generator = random.Random(0)
    names = ["other", "sky", "road"]
    for _ in range(200):
        values = generator.sample(range(20), 3)
        columns = {generator.choice(["name", "Class", "label", "class_name"]): names, "color": ["#4682b4"] * 3}
        if generator.random() < 0.5:
            columns[generator.choice(["id", "Pixel Value", "value", "index", "class_id"])] = values
        else:
            values = [0, 1, 2]
        for title in generator.sample(["pixels", "priority", "count", "level", "masks", "area"], 2):
            columns[title] = generator.choice([[3, 2, 1], [5600, 5040, 5041], [0, 1, 2]])
        columns[generator.choice(["note", "supercategory", "description"])] = ["a", "b", "c"]

        titles = generator.sample(list(columns), len(columns))
        rows = [titles, *zip(*(columns[title] for title in titles), strict=True)]
        delimiter = generator.choice(",;\t")
        text = "\n".join(delimiter.join(map(str, row)) for row in rows)
        assert read_table(tmp_path, text) == list(zip(values, names, strict=True)), text


def test_deep_yaml_is_refused(tmp_path):
    (tmp_path / "data.yaml").write_text("names: " + "[" * 1000)
    with pytest.raises(ValueError, match=r"data\.yaml.*nested"):
        read_class_file(tmp_path / "data.yaml")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "cp1252"])
@pytest.mark.parametrize("names", [["sky", "°C"], ["é"], ["Straße", "€5"]])
def test_short_files_keep_their_letters(tmp_path, names, encoding):
    (tmp_path / "classes.txt").write_text("\n".join(names), encoding=encoding)
    assert [each.name for each in read_class_file(tmp_path / "classes.txt").classes] == names
