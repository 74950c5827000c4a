"""Runs the rounds. In each, every broker has one turn, during which the others are paused or stopped."""
import itertools
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

from compare.driver import machine
from compare.driver.brokers import Broker
from compare.driver.commands import Failure
from compare.driver.plan import IDLE, MANY_PARTITIONS, Case, Subject
from compare.driver.results import Results, Sample
from harness import NotRun

IDLE_SECONDS = 1
# For a broker that deletes many partitions in the background.
DELETION_SECONDS_MAX = 20
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

Job = tuple[Subject, Case]


def one_line(error: Exception) -> str:
    return " ".join(str(error).split())


def check_delayed_syncs(case: Case, records: float, syncs: int) -> None:
    """One sync can cover at most the records in flight. A broker with fewer makes them durable in another way."""
    if syncs < records / case.inflight:
        raise Failure(f"only {syncs} syncs were delayed for {records:,.0f} records, so the delay does not apply to this broker")


class Progress:
    def __init__(self) -> None:
        self.started = time.monotonic()

    def __call__(self, message: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self.started), 60)
        print(f"{minutes:2}:{seconds:02} {message}", file=sys.stderr, flush=True)


class Run:
    def __init__(self, jobs: dict[Broker, list[Job]], results: Results, progress: Progress) -> None:
        self.jobs, self.results, self.progress = jobs, results, progress
        self.brokers = list(jobs)
        # The client's options that were fastest in the first round.
        self.best_options: dict[Job, str] = {}

    def run(self) -> None:
        for broker in list(self.brokers):
            self.install(broker)

        measuring_since = time.monotonic()
        try:
            for broker in [it for it in self.brokers if it.is_paused_between_turns]:
                with self.dropping_on_failure(broker):
                    self.start(broker)
                    self.warm_up(broker)
                    broker.signal_all(signal.SIGSTOP)

            for number in range(self.results.rounds):
                # Each round begins with another broker, so that none always runs in the same place.
                first = number % max(1, len(self.brokers))
                for broker in self.brokers[first:] + self.brokers[:first]:
                    with self.dropping_on_failure(broker):
                        self.take_turn(broker, f"round {number + 1} of {self.results.rounds}")
        finally:
            # A second signal must not interrupt the cleanup.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
            self.results.minutes += (time.monotonic() - measuring_since) / 60
            for broker in self.jobs:
                broker.stop()
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def install(self, broker: Broker) -> None:
        self.progress(f"installing {broker.name}")
        try:
            self.results.versions[broker.name] = broker.install()
        # The harness's builds and waits fail with an assertion.
        except (NotRun, Failure, AssertionError, OSError) as error:
            self.brokers.remove(broker)
            self.record_skip(broker.name, error)

    def record_skip(self, what: str, error: Exception) -> None:
        self.results.skipped.append(f"{what}: {one_line(error)}")
        self.progress(f"skipped {self.results.skipped[-1]}")

    def record_failure(self, what: str, error: Exception) -> None:
        self.results.failures.append(f"{what}: {one_line(error)}")
        self.progress(f"failed: {self.results.failures[-1]}")

    @contextmanager
    def dropping_on_failure(self, broker: Broker) -> Iterator[None]:
        try:
            yield
        except (Failure, AssertionError, OSError) as error:
            broker.stop()
            self.brokers.remove(broker)
            self.record_failure(broker.name, error)

    def loads(self, broker: Broker) -> list[Job]:
        return [(subject, case) for subject, case in self.jobs[broker] if case != IDLE]

    def start(self, broker: Broker) -> None:
        self.progress(f"starting {broker.name}")
        broker.start()
        for subject, case in self.jobs[broker]:
            if case == IDLE:
                time.sleep(IDLE_SECONDS)
                self.results.samples.append(Sample(subject.name, case.name, broker.idle_megabytes()))
        broker.wait_until_writable()

    def warm_up(self, broker: Broker) -> None:
        """Runs the broker's own cases, so that its JVMs compile the code that is measured."""
        seconds = self.results.warm_up_seconds * broker.warm_up_share
        if not seconds:
            return
        self.progress(f"warming up {broker.name} for {seconds:.0f} s")
        deadline = time.monotonic() + seconds
        for subject, case in itertools.cycle([it for it in self.loads(broker) if it[1] not in MANY_PARTITIONS] or self.loads(broker)):
            if time.monotonic() > deadline:
                break
            try:
                self.measure_once(broker, subject, case, 3, broker.client_options(subject, case)[0])
            except Failure as error:
                self.progress(f"ignored during the warm-up: {one_line(error)}")

    def take_turn(self, broker: Broker, label: str) -> None:
        # The previous broker's writes must not reach the disk during this turn.
        os.sync()
        if broker.is_paused_between_turns:
            broker.signal_all(signal.SIGCONT)
            broker.wait_until_writable()
        else:
            self.start(broker)
        self.results.busy_shares.append(machine.wait_until_quiet())

        for subject, case in self.loads(broker):
            try:
                sample = self.measure(broker, subject, case)
            except NotRun as error:
                self.jobs[broker].remove((subject, case))
                self.record_skip(subject.name, error)
                continue
            except Failure as error:
                self.record_failure(f"{subject.name}, {case.title}, {label}", error)
                broker.wait_until_writable()
                continue
            self.results.samples.append(sample)
            self.progress(f"{label}  {subject.name:<18}{case.title:<34}{sample.value:>9,.0f} {case.kind.value}")

        if broker.is_paused_between_turns:
            broker.signal_all(signal.SIGSTOP)
        else:
            broker.stop()

    def measure(self, broker: Broker, subject: Subject, case: Case) -> Sample:
        known = self.best_options.get((subject, case))
        alternatives = broker.client_options(subject, case) if known is None else [known]
        best = max((self.measure_once(broker, subject, case, self.results.seconds, it) for it in alternatives), key=lambda it: it.value)
        self.best_options[subject, case] = best.options
        return best

    def measure_once(self, broker: Broker, subject: Subject, case: Case, seconds: int, options: str) -> Sample:
        timing = broker.timing(subject, case, seconds, options)
        syncs_before = broker.delayed_syncs()
        sample = broker.measure(subject, case, timing, options)
        if case.sync_delay_ms:
            check_delayed_syncs(case, sample.value * timing.seconds, broker.delayed_syncs() - syncs_before)
        if case in MANY_PARTITIONS:
            machine.wait_until_quiet(DELETION_SECONDS_MAX)
        return sample
