"""Seed or record a rank's random generators, so that they can be restored (`SeedSource`).

- `recorded`, the default: the generators are left alone. Their states are recorded after each step,
  apart from parameters and moments, so that a replica can still replace a lost rank.
- `saved`: the same, but a snapshot needs every rank's own shard. For tensor parallelism (DTensor),
  Megatron, and with `reseed=False`.

With `seed=` or `reseed=True` every generator is seeded at the end of each step for what comes next
(data augmentation draws between two steps), and at its beginning torch's again (dropout):

- `slot`: from the job's seed and the slot, where every rank has data of its own (DDP, FSDP2, HSDP).
- `rank`: from the generators' states at `attach`, where several ranks may work on the same data
  (pipeline stages, hand-made parallelism). Ranks that drew the same numbers keep doing so. Each
  rank records these seeds, so that a lost one's are known.
"""

import contextlib
import hashlib
import random
import sys
import zlib
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final, Literal, Protocol

from outrider.sdk.state.frozen import byte_tensor, freeze, tensor_bytes, thaw
from outrider.sdk.state.generator_state import GeneratorState
from outrider.sdk.state.rng_state import host_states, set_host_states
from outrider.snapshots.manifest import RandomSource

SeedSource = Literal["slot", "rank", "saved", "recorded"]
#: State of each kind of generator, as `RandomGenerators.capture` returns it.
RandomState = Mapping[str, bytes]

#: Seeds are computed with 64 bits.
_MASK: Final = (1 << 64) - 1
#: The two positions in a step's life at which generators are seeded.
IN_STEP: Final = 0
BETWEEN_STEPS: Final = 1
#: Of the script's own generators. Each adds up to 5 KB to the record of a step.
_ADOPTED_MAX: Final = 16


def derive_seed(seed: int, slot: int, step: int, position: int) -> int:
    """Return 63 well-mixed bits.

    Source: the finaliser of splitmix64 (Steele et al. 2014), applied to each number in turn.
    """
    value = seed & _MASK
    for number in (slot, step, position):
        value = (value + 0x9E3779B97F4A7C15 + number) & _MASK
        value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & _MASK
        value ^= value >> 31
    return value >> 1


class LoaderState(Protocol):
    """Something of a data loader that decides its random numbers, such as its own generator."""

    def frozen(self) -> bytes:
        """Return its state."""
        ...

    def load(self, frozen: bytes) -> None:
        """Set a state that `frozen` has returned."""
        ...


def megatron_tracker() -> Any:
    """Return what keeps Megatron's generators for model parallelism; None: it is not in use."""
    module = sys.modules.get("megatron.core.tensor_parallel.random")
    tracker = getattr(module, "_CUDA_RNG_STATE_TRACKER", None)
    return tracker if tracker is not None and tracker.get_states() else None


class _DeviceGenerator:
    """The generator of the model's device; for a model on the CPU, of the current CUDA device.

    Its state is on the host, so nothing here waits for the device.
    """

    def __init__(self, torch: Any, device: Any) -> None:
        self._module = torch.cuda if device is None else torch.get_device_module(device)
        self._index = () if device is None else (device.index,)

    def is_in_use(self) -> bool:
        return bool(self._index or self._module.is_initialized())

    def get_state(self) -> Any:
        return self._module.get_rng_state(*self._index)

    def set_state(self, state: Any) -> None:
        self._module.set_rng_state(state, *self._index)

    def seed(self, value: int) -> None:
        with self._module.device(*self._index) if self._index else contextlib.nullcontext():
            self._module.manual_seed(value)


class RandomGenerators:
    """All random generators of this process.

    These are torch's (the CPU's and the device's), Python's, and numpy's where it is imported. The
    device's is stored as `cuda`, whatever its kind.

    Args:
        device: of the model; None: the CPU.

    Attributes:
        reseeds: whether the generators are seeded for each step.
        seeds: with the source `rank`, the seed of each generator: `torch`, `python`, `numpy`.
        loader_generators: what data loaders and samplers have for themselves, mostly torch
            generators.
        adopted: the script's own generators, by their key in a `RandomState`.
    """

    def __init__(self, seed: int, slot: int, source: SeedSource, device: Any = None) -> None:
        self._seed = seed
        self._slot = slot
        self._source = source
        self.reseeds = source in ("slot", "rank")
        self.loader_generators: list[LoaderState] = []
        self.adopted: dict[str, GeneratorState] = {}
        self.seeds: dict[str, int] = {}
        try:
            import torch
        except ImportError:  # a script of another framework: its steps are watched all the same
            self.reseeds = False
            return
        self._torch = torch
        self._cpu = torch.default_generator
        self._device = _DeviceGenerator(torch, device)
        self._seed_numpy: Any = None
        if source == "rank":
            self.seeds = self._own_seeds()

    @property
    def mode(self) -> RandomSource:
        """The MANIFEST's entry `rng`."""
        if not self.reseeds:
            return {"mode": "recorded" if self._source == "recorded" else "saved"}
        return {"mode": "rank"} if self.seeds else {"mode": "reseed", "seed": self._seed}

    def adopt(self, mode: RandomSource) -> None:
        """Continue as the job that saved a state in this mode did."""
        sources: dict[str, SeedSource] = {"reseed": "slot", "rank": "rank", "saved": "saved"}
        self._source = sources.get(mode["mode"], "recorded")
        self._seed = mode.get("seed", 0)
        self.reseeds = self._source in ("slot", "rank")

    def add_named(self, named: Iterable[tuple[str, Any]]) -> None:
        """Record generators of the script too, each by the expression that reaches it."""
        for name, generator in list(named)[:_ADOPTED_MAX]:
            kind = f"script {zlib.crc32(name.encode())}"  # a name may contain "loader"
            while kind in self.adopted:  # variables of two functions
                kind += "+"
            self.adopted[kind] = GeneratorState(generator)

    def capture_adopted(self) -> dict[str, bytes]:
        """Return the part of `capture` with the script's own generators."""
        return {kind: freeze(item.state_dict()) for kind, item in self.adopted.items()}

    def capture_unseeded(self) -> dict[str, bytes]:
        """Return the part of `capture` that the seeds of a step do not determine."""
        loaders = {f"loader {at}": x.frozen() for at, x in enumerate(self.loader_generators)}
        return self.capture_adopted() | loaders

    def kinds(self) -> list[str]:
        """Return the kinds of generators in this process."""
        found = ["python", "torch"]
        if "numpy" in sys.modules:
            found.append("numpy")
        if self._device.is_in_use():
            found.append("cuda")
        return found

    def seed_step(self, step: int) -> None:
        """Seed torch's generators for the inside of a step; costs a third of `seed_all`."""
        self._seed_torch(self._derive("torch", step, IN_STEP))

    def seed_all(self, step: int) -> None:
        """Seed every generator for what comes before this step and in it."""
        value = self._derive("torch", step, BETWEEN_STEPS)
        self._seed_torch(value)
        random.seed(self._derive("python", step, BETWEEN_STEPS) if self.seeds else value)
        if self._seed_numpy is None and (numpy := sys.modules.get("numpy")) is not None:
            self._seed_numpy = getattr(getattr(numpy, "random", None), "seed", None)
        if self._seed_numpy is not None:
            value = self._derive("numpy", step, BETWEEN_STEPS) if self.seeds else value
            self._seed_numpy(value & 0xFFFFFFFF)

    def _derive(self, kind: str, step: int, position: int) -> int:
        if self.seeds:
            return derive_seed(self.seeds[kind], 0, step, position)
        return derive_seed(self._seed, self._slot, step, position)

    def _seed_torch(self, value: int) -> None:
        self._cpu.manual_seed(value)
        if self._device.is_in_use():
            self._device.seed(value)

    def _own_seeds(self) -> dict[str, int]:
        """Return a digest of each generator's present state."""
        states = {
            "torch": bytes(self._torch.get_rng_state().tolist()),
            "python": repr(random.getstate()).encode(),
        }
        if (numpy := sys.modules.get("numpy")) is not None:
            _, words, *rest = numpy.random.get_state()
            states["numpy"] = words.tobytes() + repr(rest).encode()
        states.setdefault("numpy", states["python"])  # it may be imported later
        return {
            kind: int.from_bytes(hashlib.blake2b(state, digest_size=7).digest())
            for kind, state in states.items()
        }

    def capture(self) -> RandomState:
        """Return the state of every generator as bytes. No device is waited for."""
        state = host_states() | self.capture_unseeded()
        if self._device.is_in_use():
            state["cuda"] = tensor_bytes(self._device.get_state())
        if (tracker := megatron_tracker()) is not None:
            named = tracker.get_states()  # generators where CUDA graphs are used, else their states
            state["megatron"] = freeze(
                {name: x.get_state() if hasattr(x, "get_state") else x for name, x in named.items()}
            )
        return state

    def apply(self, state: RandomState) -> None:
        """Set the generators to what `capture` returned; kinds that it lacks stay as they are."""
        set_host_states(state)
        for kind in self.adopted.keys() & state.keys():
            self.adopted[kind].load_state_dict(thaw(state[kind]))
        if "cuda" in state:
            self._device.set_state(byte_tensor(state["cuda"]))
        if "megatron" in state and (tracker := megatron_tracker()) is not None:
            saved = thaw(state["megatron"])
            tracker.set_states(
                {
                    name: x.set_state(saved[name]) if hasattr(x, "set_state") else saved[name]
                    for name, x in tracker.get_states().items()
                }
            )
        for index, generator in enumerate(self.loader_generators):
            if frozen := state.get(f"loader {index}", b""):
                generator.load(frozen)

    def digests(self) -> dict[str, str]:
        """Return a digest of each generator's state, to find ranks that draw the same numbers."""
        return {
            kind: hashlib.blake2b(state, digest_size=8).hexdigest()
            for kind, state in self.capture().items()
        }

    def substitute(self, replica: RandomState, alike: Collection[str], step: int) -> RandomState:
        """Return a state in place of this rank's lost one; leaves the generators in it.

        Args:
            replica: the state of a rank that holds the same parameters.
            alike: kinds of generators that drew the same numbers on both. They must keep doing so,
                for a sampler of which each rank takes its share. The others must not begin to.
            step: the next one.
        """
        if "torch" in replica:  # else they are seeded for each step
            self._seed = int.from_bytes(hashlib.blake2b(replica["torch"], digest_size=7).digest())
            self.seed_all(step)
        shared = {
            kind: state for kind, state in replica.items() if kind in alike or "loader" in kind
        }
        self.apply(shared)
        return self.capture() if "torch" in replica else self.capture_unseeded()

    def load(self, states: Mapping[str, Any]) -> None:
        """Set the generators from a snapshot of format 1, which has them as their libraries do."""
        convert = {"torch": tensor_bytes, "cuda": tensor_bytes}
        self.apply({kind: convert.get(kind, freeze)(state) for kind, state in states.items()})
