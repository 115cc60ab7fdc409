"""What a node check takes from NCCL's log. The lines follow the formats in NCCL's source."""

import pytest

from outrider.cli.check_nodes.nccl_log import transports, with_last_error

HEAD = "n1:7:9 [0] NCCL INFO "


@pytest.mark.parametrize(
    ("channel", "expected"),
    [
        ("", "NET/Socket"),
        ("[send] via NET/Socket/0", "NET/Socket"),
        ("[send] via NET/IB/3(2)/GDRDMA", "NET/IB/GDRDMA"),
        ("[receive] via NET/AWS Libfabric/0", "NET/AWS Libfabric"),
        ("via P2P/CUMEM/read", "P2P"),
        ("via P2P/MNNVL", "P2P/MNNVL"),
        ("via SHM/direct", "SHM"),
    ],
)
def test_the_transport_is_that_of_the_channels_or_else_the_chosen_network(channel, expected):
    log = f"{HEAD}Using network Socket\n{HEAD}Channel 00/0 : 0[0] -> 1[0] {channel}\n"
    assert transports(log) == (expected,)


def test_the_last_error_is_whole_however_long_the_message_before_it_is():
    last = "NET/IB: " + "y" * 1000
    failure = f"{'x' * 5000}\nLast error:\n{last}\nException raised from create\nframe #0"
    assert with_last_error(failure, "").endswith(f"x. Last error: {last}")
