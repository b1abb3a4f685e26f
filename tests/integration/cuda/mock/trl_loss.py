"""Makes TRL compute its loss with plain operations, as it does on devices without Triton."""

from types import ModuleType


def install(module: ModuleType) -> None:
    # The interpreter would take minutes for a whole vocabulary.
    module._TRITON_AVAILABLE = False
    # The CPU has no kernel for a product with `out_dtype`.
    module._MM_OUT_DTYPE = False
