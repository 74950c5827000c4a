"""Measures how Highwater and one TCP stream share a full link.

With 12 partitions, the first node receives records on three QUIC connections: from the client and from both peers. The
TCP stream goes from the client to that node too, so its equal share is a quarter.
"""
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from compare.driver import network
from compare.driver.brokers import Broker
from compare.driver.brokers.base import Timing
from compare.driver.plan import HIGHWATER, produce

CASE = produce(12, 1000)
SECONDS = 10
# Highwater fills the link before the TCP stream is measured, and until after that.
MARGIN_SECONDS = 4


def measure(broker: Broker, hosts: network.Network, load: Path) -> str:
    def acks(seconds: int) -> float:
        return broker.measure(HIGHWATER, CASE, Timing(1, seconds), broker.client_options(HIGHWATER, CASE)[0]).value

    def tcp(warm_up_seconds: int) -> float:
        return network.measure_stream(hosts.client, hosts.hosts[0], load, warm_up_seconds, SECONDS)["mb_per_s"]

    broker.install()
    try:
        broker.start()
        broker.wait_until_writable()
        tcp_alone, acks_alone = tcp(1), acks(SECONDS)
        with ThreadPoolExecutor() as pool:
            producing = pool.submit(acks, SECONDS + 2 * MARGIN_SECONDS)
            tcp_shared, acks_shared = tcp(MARGIN_SECONDS), producing.result()
    finally:
        broker.stop()

    return (
        f"The TCP stream carried {tcp_alone:.1f} MB/s alone, and {tcp_shared:.1f} MB/s ({tcp_shared / tcp_alone:.0%}) beside three QUIC connections.\n"
        f"Highwater acknowledged {acks_alone:,.0f} records/s alone, and {acks_shared:,.0f} beside the stream."
    )
