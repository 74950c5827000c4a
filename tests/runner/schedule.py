"""Runs parts in order, continues after failures, and keeps a journal from which an interrupted run continues."""

import shutil
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress

from runner.execute import Executor, Interrupted, show
from runner.plan import Level, Part, with_builds
from runner.results import Result, Status, Store


def run_parts(parts: Sequence[Part], executor: Executor, journal: Store, history: Store | None) -> list[Result]:
    """Returns a result for each part and each of their builds. `history` keeps results beyond the end of the run."""
    everything = with_builds(parts)
    # A failure stays in the table. A part that could not run gets another chance.
    earlier = [journal.load(part.name) for part in everything]
    results = {result.part: result for result in earlier if result and result.status is not Status.NOT_RUN}
    if results:
        show(f"continuing an interrupted run after {len(results)} of {len(everything)} parts; --restart starts over")

    def run(part: Part) -> None:
        position = f"[{everything.index(part) + 1}/{len(everything)}] {part.name}"
        show(f"{position}: {part.about}")
        if broken := [build.name for build in part.builds if results[build.name].status is not Status.PASSED]:
            result = Result(part.name, executor.commit, not_run=[f"it needs {' and '.join(broken)}"])
        else:
            result = executor.run(part)
            show(f"{position}: {result.status} in {result.seconds / 60:.1f} min; log: {executor.log(part)}")

        result.seconds += results[part.name].seconds if part.name in results else 0
        results[part.name] = result
        for store in filter(None, [None if executor.is_modified else journal, history]):
            store.save(result)

    with suppress(Interrupted), ThreadPoolExecutor(1) as background:
        remaining = [part for part in parts if part.name not in results]
        jobs = [background.submit(run, part) for part in remaining if part.is_background]
        # Builds run again, because their files may have been replaced since the interruption.
        for part in with_builds([part for part in remaining if not part.is_background]):
            if part.level is Level.FULL:
                wait(jobs)
            run(part)

        for job in jobs:
            job.result()
        shutil.rmtree(journal.directory, ignore_errors=True)

    reason = "interrupted; the same command continues here"
    return [results.get(part.name) or Result(part.name, not_run=[reason]) for part in everything]
