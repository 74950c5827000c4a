"""The loads under which two builds are compared."""
from dataclasses import dataclass, replace

from compare.driver import plan


@dataclass(frozen=True)
class Load:
    name: str
    title: str
    # Each client process has its own topic with this many partitions, and this many records in flight.
    partitions: int
    inflight: int = 0
    clients: int = 1
    # Zero is the nodes' default.
    arbiters: int = 0

    @property
    def is_paced(self) -> bool:
        return self.inflight == 0

    @property
    def is_ceiling(self) -> bool:
        return self.arbiters > 0


def closed_loop(partitions: int, inflight: int) -> Load:
    case = plan.produce(partitions, inflight)
    return Load(case.name, case.title, partitions, inflight)


def ceiling(size: str, partitions: int, inflight: int) -> Load:
    each = closed_loop(partitions, inflight)
    return replace(each, name=f"ceiling-{size}", title=f"16 arbiters and {size} batches: 4 clients, each with {each.title}", clients=4, arbiters=16)


CEILINGS = (ceiling("large", 12, 1000), ceiling("small", 25, 250))
LOADS = (
    *(closed_loop(*it) for it in ((100, 1000), (1000, 1000), (1000, 10_000), (12, 64), (1, 1), (1, 1000))),
    Load("steady", "Paced records over 100 partitions, to a consumer group", plan.STEADY.partitions),
    *CEILINGS,
)
BY_NAME: dict[str, tuple[Load, ...]] = {it.name: (it,) for it in LOADS} | {"ceiling": CEILINGS}
