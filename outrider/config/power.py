"""Section `[power]`: sources that report from outside whether a node has power."""

import math

import msgspec

from outrider.config.paths import SitePath


class PowerSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Out-of-band sources that witnesses query when a node stops sending heartbeats.

    A host without power and a frozen one look the same to all other nodes, so confirming
    `node.lost` takes `hard_limit_seconds`. If a source reports that the power is off, the fault is
    confirmed within about 6 s. No answer, or "on", proves nothing. Set `redfish`, `command` or
    both; the witnesses, not the nodes, need access.

    ```toml
    [power]
    redfish = "https://{node}-bmc"
    login_file = "/etc/outrider/bmc-login"
    ```
    """

    #: Address of a node's BMC. `{node}` is replaced by the node's name. Empty: BMCs are not
    #: queried.
    redfish: str = ""
    #: File with user and password for Redfish, as `user:password` in one line. A read-only user is
    #: enough. Empty: no login.
    login_file: SitePath = ""
    #: PEM file with the certificate authorities of the BMCs. Empty: the system's.
    ca_file: SitePath = ""
    #: Whether to check the certificates of the BMCs. Many BMCs have a self-signed certificate.
    check_certificates: bool = True
    #: A site-specific command that queries, for example, a cloud API, a power strip or a switch
    #: port. `{node}` is replaced. Its last line must be `off` (the node has no power, or no link)
    #: or `on`; any other output, or a non-zero exit status, means that the state is unknown.
    command: tuple[str, ...] = ()
    #: Seconds to wait for an answer. Range: more than 0 to 30.
    timeout_seconds: float = 3.0
    #: Seconds between two readings of the fans and power supplies of each BMC.
    #: Range: 10 to 300; 0: they are not read.
    sensors_seconds: float = 0.0

    def __post_init__(self) -> None:
        if self.redfish and not self.redfish.startswith(("http://", "https://")):
            raise ValueError("redfish must begin with https:// or http://")
        if self.redfish and "{node}" not in self.redfish:
            raise ValueError("redfish must contain {node}: every node has a BMC of its own")
        if self.sensors_seconds and not 10 <= self.sensors_seconds <= 300:
            raise ValueError("sensors_seconds must be 0, or from 10 to 300")
        if self.sensors_seconds and not self.redfish:
            raise ValueError("sensors_seconds needs redfish")
        if self.command and not any("{node}" in word for word in self.command):
            raise ValueError("command must contain {node}")
        if not 0 < self.timeout_seconds <= 30 or math.isnan(self.timeout_seconds):
            raise ValueError("timeout_seconds must be more than 0 and at most 30")
