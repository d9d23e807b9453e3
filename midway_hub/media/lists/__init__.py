"""Lists and tables of clips.

rows            what a parsed list is
parsing         text or a data frame becomes such a list, by `columns` if it has a header, and otherwise by `lines`
labels          the label of each row, for those who use labels
paths           the spellings of a path, and plain lists of files
reading, roots  finding a list's clips on the disk, which nothing else here does
locations       what stored features record of their video, and whether a row means that video
"""
