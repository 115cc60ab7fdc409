"""Deprecated: use `collectors.runtime.gpu_inventory`."""

from collectors.runtime.gpu_inventory import GpuInventory, InstalledGpu, normalize_pci

Gpu = InstalledGpu
normal_pci = normalize_pci


class Identities(GpuInventory):
    """A `GpuInventory`."""

    learn = GpuInventory.update
