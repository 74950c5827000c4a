"""What Linux tells about the machine, its processes and its ports."""
import ipaddress
import os
import re
import subprocess
import sys
import textwrap
import time
from contextlib import suppress
from pathlib import Path
from statistics import median

QUIET_SHARE, QUIET_TIMEOUT_SECONDS = 0.1, 3
TCP_LISTEN = "0A"


def describe(directory: Path, sync_seconds: float) -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    file_system = subprocess.check_output(["df", "--output=fstype", directory], text=True).split()[-1]
    cores = f"{len(os.sched_getaffinity(0))} cores" + (f" ({model[1]})" if model else "")
    return f"{cores}, and {file_system} that syncs an append of 1 KiB in {sync_seconds * 1000:.2f} ms"


def measure_sync_seconds(directory: Path) -> float:
    path, times = directory / "probe", []
    with path.open("wb", buffering=0) as file:
        for _ in range(200):
            start = time.perf_counter()
            file.write(bytes(1024))
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - start)
    path.unlink()
    return median(times)


def wait_until_quiet(timeout_seconds: float = QUIET_TIMEOUT_SECONDS) -> float:
    """Waits briefly for background work to end, and returns the share of CPU time that is still in use."""
    def ticks() -> tuple[int, int]:
        counters = [int(it) for it in Path("/proc/stat").read_text().split()[1:9]]
        return counters[3], sum(counters)

    deadline = time.monotonic() + timeout_seconds
    while True:
        idle_before, total_before = ticks()
        time.sleep(0.25)
        idle, total = ticks()
        share = 1 - (idle - idle_before) / max(1, total - total_before)
        if share <= QUIET_SHARE or time.monotonic() > deadline:
            return share


def with_descendants(roots: list[int]) -> list[int]:
    children: dict[int, list[int]] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            parent = int(stat.read_text().rpartition(") ")[2].split()[1])
            children.setdefault(parent, []).append(int(stat.parent.name))
    pids = list(roots)
    for pid in pids:
        pids += children.get(pid, [])
    return pids


def resident_megabytes(pid: int) -> float:
    with suppress(OSError):
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6
    return 0


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process, including that of its former threads."""
    # The id that `clock_getcpuclockid` returns.
    return time.clock_gettime(~pid << 3 | 2)


def thread_cpu_seconds(pid: int) -> dict[tuple[str, int], float]:
    """Returns the CPU time of each thread, by its name and id."""
    threads = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):
            start, _, rest = (task / "stat").read_text().rpartition(") ")
            seconds = sum(map(int, rest.split()[11:13])) / os.sysconf("SC_CLK_TCK")
            # It is more precise than ticks, but not every kernel has it.
            with suppress(FileNotFoundError):
                seconds = int((task / "schedstat").read_text().split()[0]) / 1e9
            threads[start.partition("(")[2], int(task.name)] = seconds
    return threads


def exposed_listeners(pids: list[int]) -> list[str]:
    """Returns the addresses other than loopback on which the processes accept TCP connections."""
    files = set()
    for pid in pids:
        for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
            with suppress(OSError):
                files.add(os.readlink(descriptor))

    exposed = []
    for table in Path("/proc/net").glob("tcp*"):
        for fields in map(str.split, table.read_text().splitlines()[1:]):
            if fields[3] == TCP_LISTEN and f"socket:[{fields[9]}]" in files:
                host, port = fields[1].split(":")
                address = ipaddress.ip_address(b"".join(int(word, 16).to_bytes(4, sys.byteorder) for word in textwrap.wrap(host, 8)))
                if not (getattr(address, "ipv4_mapped", None) or address).is_loopback:
                    exposed.append(f"{address} port {int(port, 16)}")
    return exposed
