"""Deprecated: use `collectors.runtime.gpu_inventory`."""

from collectors.runtime.gpu_inventory import GpuInventory, InstalledGpu
from outrider import pci_addresses

Gpu = InstalledGpu
normal_pci = pci_addresses.normal_pci


class Identities(GpuInventory):
    """A `GpuInventory`."""

    learn = GpuInventory.update
