"""Compressors, which encode a vector in fewer bytes. Read `base` first."""

from thinwire.algorithm.compress.base import Chain, Compressor, Identity, Quantizer, Sparsifier
from thinwire.algorithm.compress.by_tensor import ByTensor, compressor_of
from thinwire.algorithm.compress.default import FOR_HUBS, SPARSE, THINNING
from thinwire.algorithm.compress.layout import Codes, Layout, Payload
from thinwire.algorithm.compress.levels import Levels, Rotated
from thinwire.algorithm.compress.qsgd import QSGD, Ternary
from thinwire.algorithm.compress.randk import RandK
from thinwire.algorithm.compress.sign import Sign, TwoLevel
from thinwire.algorithm.compress.topk import TopK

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
