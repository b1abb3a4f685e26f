"""A release may split an unchanged command in another way, and must still continue its run."""

from thinwire.script.join_mode.process.recipe import CUT, OPTION, SIZE, TrainingRecipe


def test_only_the_way_of_splitting_may_differ_from_an_earlier_start():
    earlier = TrainingRecipe({CUT: "samples", OPTION: "given", SIZE: "96"}, [])
    present = TrainingRecipe({CUT: "rows", OPTION: "not given", SIZE: "96"}, [])
    assert CUT in present.difference(earlier)
    assert not present.difference(earlier.without_split())
    assert SIZE in TrainingRecipe({SIZE: "48"}, []).difference(earlier.without_split())
