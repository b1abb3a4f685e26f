"""Operators that send a vector in fewer bytes; read `base` first."""

from thinwire.compress.base import Chain, Compressor, Identity, Quantizer, Sparsifier
from thinwire.compress.by_tensor import ByTensor, compressor_of
from thinwire.compress.default import FOR_HUBS, SPARSE, THINNING
from thinwire.compress.layout import Codes, Layout, Payload
from thinwire.compress.levels import Levels, Rotated
from thinwire.compress.qsgd import QSGD, Ternary
from thinwire.compress.randk import RandK
from thinwire.compress.sign import Sign, TwoLevel
from thinwire.compress.topk import TopK

__all__ = [
    "FOR_HUBS",
    "QSGD",
    "SPARSE",
    "THINNING",
    "ByTensor",
    "Chain",
    "Codes",
    "Compressor",
    "Identity",
    "Layout",
    "Levels",
    "Payload",
    "Quantizer",
    "RandK",
    "Rotated",
    "Sign",
    "Sparsifier",
    "Ternary",
    "TopK",
    "TwoLevel",
    "compressor_of",
]
