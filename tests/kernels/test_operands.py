"""A list of operands knows its tensors' addresses, and whether a kernel may use them."""

import copy

import pytest
import torch

from thinwire.kernels.operands import Operands

CPU = torch.device("cpu")


def test_a_missing_tensor_has_no_address_and_fits_any_length():
    tensor = torch.ones(3, dtype=torch.bfloat16)
    operands = Operands([None, tensor])
    assert operands.addresses.tolist() == [0, tensor.data_ptr()]
    assert operands.item_bytes.tolist() == [0, 2]
    assert operands.fit([torch.bfloat16], [7, 3])
    assert not operands.fit([torch.bfloat16], [3, 7])
    assert not operands.fit([torch.float32], [7, 3])


@pytest.mark.parametrize(
    "tensor",
    [
        torch.ones(2, 2).T,
        torch.ones(4).double(),
        torch.ones(4, device="meta"),
        torch.ones(4).to_sparse(),
        torch.nn.Parameter(torch.ones(4)),
    ],
)
def test_one_unusual_tensor_shows(tensor):
    assert Operands([torch.ones(4), None]).are_plain([torch.float32], CPU)
    assert not Operands([torch.ones(4), tensor]).are_plain([torch.float32], CPU)


def test_a_copy_has_the_addresses_of_its_own_tensors():
    operands = Operands([torch.ones(3)])
    assert operands.addresses[0] == operands[0].data_ptr()
    copied = copy.deepcopy(operands)
    assert copied.addresses[0] == copied[0].data_ptr() != operands[0].data_ptr()
