"""A `ReturnWatch` reports results without keeping them."""

import gc
import weakref

from thinwire.base.returns import ReturnWatch


class Result:
    pass


def new_result():
    return Result()


def test_a_reported_result_is_freed_without_the_garbage_collector():
    types = []
    watch = ReturnWatch(lambda frame, result: types.append(type(result)) or True)
    gc.disable()
    watch.start()
    try:
        result = weakref.ref(new_result())
        assert result() is None
    finally:
        watch.stop()
        gc.enable()
    assert Result in types
