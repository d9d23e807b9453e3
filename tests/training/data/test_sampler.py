"""The sampler: complete passes, and steps that do not depend on how they are split over processes."""

import itertools

import pytest

from midway_hub.training.data.sampler import Sampler, generator
from midway_hub.training.engine.protocol import RunLength

VISITS, PAIRS = 12, 5


def make_sampler(items=50, *, seed=3, visits=VISITS, steps=100, **options):
    run_length = RunLength(steps=steps, steps_per_epoch=10, batch_size=visits * PAIRS, visits_per_step=visits)
    return Sampler(items, seed=seed, run_length=run_length, **options)


def visits_of_step(step, world_size, accumulate, **options):
    """What all processes take, micro-batch by micro-batch."""
    samplers = [
        make_sampler(rank=rank, world_size=world_size, accumulate=accumulate, **options) for rank in range(world_size)
    ]
    numbers = range(step * accumulate, (step + 1) * accumulate)
    return [visit for number in numbers for sampler in samplers for visit in sampler.micro_batch(number)]


@pytest.mark.parametrize(("world_size", "accumulate"), [(1, 2), (2, 1), (3, 2), (2, 6), (12, 1)])
def test_step_independent_of_its_split(world_size, accumulate):
    for step in (0, 7):
        assert visits_of_step(step, world_size, accumulate) == visits_of_step(step, 1, 1)


def test_steps_do_not_overlap():
    numbers = [visit.number for step in range(20) for visit in visits_of_step(step, 2, 3)]
    assert numbers == list(range(20 * VISITS))


def test_each_item_once_per_pass():
    sampler = make_sampler(items=50)
    for number in range(3):
        assert sorted(sampler.item(visit) for visit in range(50 * number, 50 * number + 50)) == list(range(50))


def test_order_differs_by_pass_and_seed():
    orders = {
        tuple(make_sampler(seed=seed).item(visit) for visit in range(50 * number, 50 * number + 50))
        for seed, number in itertools.product((1, 2), (0, 1, 2))
    }
    assert len(orders) == 6


def test_repeats_order_quirk_reuses_first_pass():
    repeating, plain = make_sampler(repeats_order=True), make_sampler()
    assert [repeating.item(visit) for visit in range(150)] == 3 * [plain.item(visit) for visit in range(50)]


def test_visits_independent_of_run_length():
    assert make_sampler(steps=10).micro_batch(4) == make_sampler(steps=1000).micro_batch(4)


def test_each_visit_has_its_own_seed():
    numbers = [visit.drawn_by for step in range(3) for visit in visits_of_step(step, 2, 2)]
    assert numbers == list(range(3 * VISITS))


@pytest.mark.parametrize(("world_size", "accumulate"), [(1, 1), (2, 1), (4, 1), (2, 3), (3, 2), (12, 1)])
def test_draws_are_those_of_two_ranks(world_size, accumulate):
    visits = visits_of_step(7, world_size, accumulate, repeats_draws=2)
    assert [visit.drawn_by for visit in visits] == 2 * list(range(7 * 6, 8 * 6))


def test_small_dataset_wraps_within_a_step():
    items = [visit.item for visit in make_sampler(items=5).micro_batch(0)]
    assert sorted(items[:5]) == sorted(items[5:10]) == list(range(5))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"world_size": 5}, r"data\.visits_per_step=12 .* 5 processes x 1 micro-batches; .* a multiple of 5"),
        ({"world_size": 2, "accumulate": 4}, "2 processes x 4 micro-batches; .* a multiple of 8"),
        ({"rank": 2, "world_size": 2}, "2 processes, got 2"),
    ],
)
def test_invalid_process_split_is_rejected(options, message):
    with pytest.raises(ValueError, match=message):
        make_sampler(**options)


def test_indivisible_batch_size_is_rejected():
    run_length = RunLength(steps=1, steps_per_epoch=1, batch_size=10, visits_per_step=4)
    with pytest.raises(ValueError, match=r"10 pairs.* 4 videos"):
        Sampler(5, seed=0, run_length=run_length)


def test_generators_differ_by_purpose_and_number():
    keys = [
        (0, "views", 1),
        (1, "views", 1),
        (0, "frames", 1),
        (0, "views", 2),
        (0, "views", 1, 0),
        (0, "views", 1 + 2**32),
    ]
    drawn = {tuple(generator(*key).integers(2**32, size=4)) for key in keys}
    assert len(drawn) == len(keys)
    assert (generator(0, "views", 1).random(3) == generator(0, "views", 1).random(3)).all()
