"""Every part of every level. A part should take at most 40 minutes on two cores: split one that takes longer."""

import shlex
from dataclasses import dataclass, replace
from pathlib import Path

from runner import ROOT, tools
from runner.plan import Command, Framework, Level, Part
from runner.tools import (
    CC,
    CURL,
    GO,
    JAVA,
    KCAT,
    MICROMAMBA,
    NAMESPACES,
    NODE,
    OPENSSL,
    PYTHON,
    RUST,
    VENV,
    Tool,
    debian,
)

# Release 0.1.3.
LAST_RELEASE = "819836b"

# Injected bugs are compiled in, but only their own tests enable them.
WORKSPACE = "--locked --workspace --features highwater-chaos/injected-bugs"
TEST = "cargo test --locked --workspace"
OPTIMIZED_TEST = f"cargo test {WORKSPACE} --profile quick"
CHAOS = "target/quick/highwater-chaos"
JOBS = '--jobs "$(nproc)"'
# As users build it: RUSTFLAGS overrides .cargo/config.toml, which the product must not depend on. With the wrapper,
# `cargo check` is `cargo clippy`, and `cargo doc` reuses its results instead of checking every crate again.
LINT = "RUSTFLAGS='-D warnings' RUSTC_WORKSPACE_WRAPPER=clippy-driver CARGO_TARGET_DIR=target/lints"
# The tests of `cargo test` that need root or further tools. They have a part of their own, so that `quick` does not.
FAULT_TESTS = [
    "chaos_tool_rejects_libfaketime_library_that_does_not_shift_the_clock",
    "injected_disk_fault_makes_fsync_fail_while_writes_still_succeed",
    "fault_between_network_namespaces_affects_only_the_specified_direction",
]
SKIP_FAULT_TESTS = " ".join(f"--skip {name}" for name in FAULT_TESTS)
FAULT_TOOLS = [*NAMESPACES, tools.LOOP_DEVICES, tools.FAKETIME]
HAPROXY = debian("haproxy")


@dataclass(frozen=True)
class Options:
    effort: int = 1
    binary: Path | None = None
    old_binary: Path | None = None
    pytest_arguments: tuple[str, ...] = ()


def shell(*lines: str) -> list[Command]:
    return [Command(line) for line in lines]


def libtest(cargo: str, *names: str, flags: str = "") -> Command:
    return Command(f"{cargo} --no-fail-fast -- {flags}".rstrip(), Framework.LIBTEST, names)


def pytest(options: Options, arguments: str, variables: str = "") -> Command:
    line = f"{variables} {VENV}/bin/pytest -v --durations=10 {arguments} {shlex.join(options.pytest_arguments)}"
    return Command(line.strip(), Framework.PYTEST)


def scenario(chaos: str, name: str, minutes: float, faults: str = "") -> str:
    """Injects faults into real nodes, and checks the nodes' events together with the clients' history."""
    line = f"{chaos} run chaos/scenarios/{name}.toml --node-events --minutes {minutes} --html target/chaos-{name}.html"
    return f"{line} --require {faults}" if faults else line


BUILD = Part("build", "the tests and the programs", shell(f"{TEST} --no-run"), RUST)
OPTIMIZED_BUILD = Part(
    "build-optimized",
    "the long tests and the programs, optimized",
    shell(f"{OPTIMIZED_TEST} --no-run --test cluster --test model --test simulation"),
    RUST,
)
OLD_SOURCE = f"target/release-{LAST_RELEASE}"
OLD_BUILD = Part(
    "build-last-release",
    "the binary to upgrade from",
    shell(
        f"mkdir -p {OLD_SOURCE}; git archive {LAST_RELEASE} | tar -x -C {OLD_SOURCE}; cd {OLD_SOURCE};"
        " CARGO_INCREMENTAL=0 cargo build --locked --profile quick"
    ),
    [*RUST, Tool("the last release", f"git cat-file -e {LAST_RELEASE}", None, "fetch it, or pass --old-binary")],
)


def all_parts(options: Options) -> list[Part]:
    levels = {
        Level.QUICK: quick(),
        Level.CI: [*lints(options), *short_runs(options)],
        Level.FULL: [*searches(options.effort), *real_nodes(options), *packaging()],
    }
    return [replace(part, level=level) for level, parts in levels.items() for part in parts]


def quick() -> list[Part]:
    return [
        Part("format", "rustfmt", shell("cargo fmt --all --check"), [*RUST, tools.RUSTFMT]),
        Part("rust", "`cargo test --workspace`", [libtest(TEST, flags=SKIP_FAULT_TESTS)], [tools.TERMINAL], [BUILD]),
    ]


def lints(options: Options) -> list[Part]:
    clippy = shell(
        f"{LINT} cargo check {WORKSPACE} --all-targets --keep-going",
        # `--all-targets` leaves out a test that runs only by name.
        f"{LINT} cargo check {WORKSPACE} --test cluster",
        lint_feature("client"),
        lint_feature("node-core"),
    )
    api = [
        # An example brings in the dev-dependencies, so that all crates have the features that clippy has checked.
        Command(f"{LINT} RUSTDOCFLAGS='-D warnings' cargo doc {WORKSPACE} --no-deps --lib --example embedded"),
        pytest(options, "tests/api", "HIGHWATER_RUSTDOC=target/lints/doc"),
    ]
    scripts = shell(
        f"cd tests; ../{VENV}/bin/ruff check",
        f"cd tests; ../{VENV}/bin/ruff format --diff runner storage",
        f"cd tests; ../{VENV}/bin/mypy",
        "shellcheck .ci/* config/release/{build,train,debian/{postinst,prerm,postrm}}"
        " tests/{release/*,macos,compare/{run,cost},model/inject}",
        "gofmt -d tests/compare/load tests/interop/{{archive,mirror,tools}/go,rocketmq/go-grpc} | diff /dev/null -",
        "go vet -C tests/compare/load ./...",
    )
    own_tests = [
        pytest(options, "tests/runner tests/compare tests/interop/differential tests/interop/test_matrix.py -m short"),
        Command("go test -C tests/compare/load -timeout 10m ./..."),
    ]
    package = shell("cargo package --locked --quiet --workspace --no-verify --allow-dirty")

    background = [
        Part("lint-scripts", "ruff, mypy, shellcheck and go vet", scripts, [*PYTHON, GO, debian("shellcheck")]),
        Part("lint-rust", "clippy", clippy, [*RUST, tools.CLIPPY]),
        Part("api", "rustdoc, and the snapshot of the released API", api, [*RUST, tools.CLIPPY, *PYTHON]),
    ]
    return [
        *(replace(part, is_background=True) for part in background),
        Part("self-tests", "this runner, and the drivers of the comparisons", own_tests, [*PYTHON, GO]),
        Part("site", "the links of the manual as a site", [pytest(options, "tests/manual")], [*PYTHON, *tools.MDBOOK]),
        Part("packages", "`cargo package`", package, RUST),
    ]


def lint_feature(feature: str) -> str:
    return f"{LINT} cargo check --locked --no-default-features --features {feature}"


def short_runs(options: Options) -> list[Part]:
    def program(name: str, about: str, *lines: str) -> Part:
        return Part(name, about, shell(*lines), builds=[BUILD])

    def suite(path: str, about: str, *needs: Tool) -> Part:
        binary = shlex.quote(str(options.binary or "target/debug/highwater"))
        command = pytest(options, f"tests/{path} -m short --binary={binary}")
        return Part(f"{Path(path).name}-short", about, [command], [*PYTHON, *needs], [] if options.binary else [BUILD])

    chaos = "target/debug/highwater-chaos"
    aged = "--only retention --only groups --only queues --only kafka-share-groups"
    examples = [f"timeout 300 target/debug/examples/{file.stem}" for file in sorted(ROOT.glob("examples/*.rs"))]
    return [
        Part("rust-root", "the tests that need root", [libtest(f"{TEST} --lib", *FAULT_TESTS)], FAULT_TOOLS, [BUILD]),
        program("examples", "the programs in examples/", *examples),
        program("faults-short", "kills of real nodes", scenario(chaos, "kills", 0.75)),
        suite("harness", "the tools of the Python suites"),
        suite("console", "the HTTP API", CURL),
        suite("interop/kafka", "Kafka's Python clients"),
        suite("interop/rocketmq", "RocketMQ's Java clients", *JAVA),
        suite("interop/jms", "a JMS client", *JAVA),
        suite("interop/archive", "tiered storage in a directory"),
        program("ageing-short", "three years of four workloads", f"{chaos} age --generations 36 {aged}"),
        program("simulation-short", "two seeds", f"{chaos} sim --brief --subscriptions --seed 1 --runs 2 {JOBS}"),
    ]


def searches(effort: int) -> list[Part]:
    def part(name: str, about: str, *commands: Command) -> Part:
        return Part(name, about, commands, builds=[OPTIMIZED_BUILD])

    def simulate(arguments: str, runs: int) -> Command:
        return Command(f"{CHAOS} sim {arguments} --seed 1 --runs {runs * effort} {JOBS}")

    def simulated_clusters(module: str) -> Command:
        cargo = f"HIGHWATER_EFFORT={effort} {OPTIMIZED_TEST} --test simulation"
        return libtest(cargo, f"{module}::", flags="--include-ignored")

    kinds = ["membership", "subscriptions", "transactions", "compaction", "amqp --queue any", "distant", "degraded"]
    workloads = [
        *(simulate(f"--brief --{kind}", 5) for kind in kinds),
        simulate("--uneven", 2),
        simulate("--damage", 4),
        simulated_clusters("queues"),
    ]
    # Seed 7 runs QUIC, and seed 8 has five nodes. Both must give the same histories in another process.
    repeat = (
        f"histories() {{ {CHAOS} sim --brief {JOBS} \"$@\" | tee -a /dev/stderr | grep '^seed [78] ' | sort; }};"
        ' first=$(histories --seed 1 --runs 8); second=$(histories --seed 7 --runs 2); [ "$first" = "$second" ];'
        ' [ "$(wc -l <<<"$second")" = 2 ]'
    )
    replays = shell(repeat, f"{CHAOS} replay chaos/scripts/*.json")
    seeds = f"HIGHWATER_EFFORT={effort} HIGHWATER_SEEDS=100..{100 + 1_000 * effort}"
    model = libtest(f"{seeds} {OPTIMIZED_TEST} --test model", "generated", "saved", flags="--nocapture")
    short_seeds = f"HIGHWATER_SEEDS=2..{2 + 40 * effort} {OPTIMIZED_TEST} --test model"
    small_models = libtest(short_seeds, "wildcard_subscriptions", "rocketmq_messages")
    patches = [f"tests/model/inject {file.relative_to(ROOT)}" for file in sorted(ROOT.glob("tests/model/bugs/*.patch"))]
    cases = f"PROPTEST_CASES={3_000 * effort} PROPTEST_RNG_SEED=$(date +%Y%m%d)"
    exhaustive = [
        libtest(f"HIGHWATER_EFFORT={effort} {cases} {TEST} --lib", flags=SKIP_FAULT_TESTS),
        libtest(f"HIGHWATER_UNLOAD=1 {TEST} --lib", "group::tests::"),
        libtest(f"HIGHWATER_EFFORT={effort} {TEST} --test nodes", "corrupted_kafka_request"),
    ]
    fuzz = shell(f"chaos/fuzz/run --runs {1_000_000 * effort} --seconds {20 * effort}")

    return [
        part("model-seeds", "further seeds of the reference model", model, small_models),
        Part(
            "model-bugs",
            "bugs that the model's fixed seeds must find",
            shell("tests/model/inject", *patches),
            [*RUST, debian("rsync"), debian("patch"), debian("pkill", "procps")],
        ),
        part("simulation-bugs", "bugs that the checker must find", Command(f"{CHAOS} injected-bugs {JOBS}")),
        part("simulation-workloads", "seeds of every kind", *workloads),
        part("simulation-replays", "repeated seeds, and the saved scripts", *replays),
        part("simulation-coverage", "seeds that reach every coverage point", simulate("--require-coverage", 60)),
        part("simulation-upkeep", "the cost of a leader change among 50 nodes", simulated_clusters("upkeep")),
        part("mirror-simulated", "switchovers and failovers with crashes", simulated_clusters("mirrors")),
        part("archive-simulated", "tiered storage on a store with faults", simulated_clusters("archive")),
        part("ageing-long", "years of use at a constant cost", Command(f"{CHAOS} age --generations {200 * effort}")),
        Part("exhaustive", "all cases of the tests that usually take a sample", exhaustive, builds=[BUILD]),
        Part("fuzz", "each fuzz target", fuzz, [*RUST, debian("c++", "g++"), debian("perl")]),
    ]


def real_nodes(options: Options) -> list[Part]:
    def suite(path: str, about: str, *needs: Tool, name: str = "", arguments: str = "", upgrades: bool = False) -> Part:
        arguments += " --binary=" + shlex.quote(str(options.binary or "target/quick/highwater"))
        builds = [] if options.binary else [OPTIMIZED_BUILD]
        if upgrades:
            old_binary = options.old_binary or f"{OLD_SOURCE}/target/quick/highwater"
            arguments += " --old-binary=" + shlex.quote(str(old_binary))
            builds += [] if options.old_binary else [OLD_BUILD]

        command = pytest(options, f"tests/{path} {arguments}", f"HIGHWATER_EFFORT={options.effort}")
        return Part(name or Path(path).name, about, [command], [*PYTHON, *needs], builds)

    scenarios = [
        ("kills", 0.75, ""),
        ("queues", 0.5, ""),
        ("transactions", 0.5, ""),
        ("calm", 0.5, ""),
        ("leaders", 1, ""),
        ("health", 2.5, ""),
        ("network", 1, ""),
        ("netns", 1, "netns"),
        ("power", 1.5, "power-loss,fsync-error,disk-full,clock"),
        ("outages", 1, "power-loss"),
        ("slow", 8, "slow-sync"),
    ]
    upgrade = "scenarios/test_upgrade.py"
    languages = [*JAVA, GO, *NODE]
    return [
        Part(
            "processes",
            "clusters of real processes, and the manual's commands",
            [libtest(f"{OPTIMIZED_TEST} --test cluster", flags="--show-output")],
            [*NAMESPACES, CURL, KCAT, tools.TERMINAL],
            [OPTIMIZED_BUILD],
        ),
        Part(
            "faults-all",
            "kills, and faults of networks, disks and clocks",
            shell(*(scenario(CHAOS, name, minutes * options.effort, faults) for name, minutes, faults in scenarios)),
            FAULT_TOOLS,
            [OPTIMIZED_BUILD],
        ),
        suite(
            "scenarios",
            "slow disks, cut links and copies",
            *NAMESPACES,
            GO,
            tools.FAKETIME,
            arguments=f"--ignore=tests/{upgrade}",
            upgrades=True,
        ),
        suite(upgrade, "a rolling upgrade under load", name="upgrade", upgrades=True),
        *(
            suite(
                "rehearsal",
                f"seed {seed} of the dress rehearsal; an hour with effort 3",
                *JAVA,
                MICROMAMBA,
                name=f"rehearsal-{seed}",
                arguments=f"-s --rehearsal-seed={seed} --minutes={20 * options.effort}",
                upgrades=True,
            )
            for seed in (1, 2, 3)
        ),
        suite("storage", "restarts, rebuilds and scrubs, at a small scale", upgrades=True),
        suite("console", "the console and the HTTP API", debian("chromium"), OPENSSL, CURL, name="console-browser"),
        suite("interop/kafka", "Kafka's clients", *languages, *NAMESPACES, KCAT, MICROMAMBA, name="kafka-clients"),
        suite("interop/applications", "Streams, Connect and Spring", *JAVA, GO, name="kafka-applications"),
        suite("interop/offsets", "readers of __consumer_offsets", *JAVA, name="kafka-offsets"),
        suite("interop/tools", "Kafka's consoles, lag monitors and MirrorMaker 2", *JAVA, GO, OPENSSL),
        suite("interop/mirror", "mirrors of Kafka", *languages, tools.KCAT, MICROMAMBA, OPENSSL, name="mirror-kafka"),
        suite("interop/archive", "tiered storage on an S3 server", GO, MICROMAMBA, name="archive-s3"),
        suite(
            "interop/archive/test_bench.py",
            "the benchmarks of tiered storage, at a small scale",
            MICROMAMBA,
            name="archive-load",
            arguments="-m bench --archive-scale=0.1",
        ),
        suite("interop/rocketmq", "RocketMQ's clients and tools", *languages, *RUST, HAPROXY, name="rocketmq-clients"),
        suite("interop/jms", "JMS and AMQP clients", *languages, CC, name="jms-clients"),
        suite("interop/migration", "the security guide, under applications", *JAVA, OPENSSL, name="security"),
        suite("interop/differential", "seeded scenarios beside Kafka, RocketMQ and Artemis", *JAVA, CC),
        suite("interop/languages", "the manual's programs in four languages", *languages),
        suite("helm", "the Helm chart, on nodes in network namespaces", *NAMESPACES, MICROMAMBA, CURL, OPENSSL),
    ]


def packaging() -> list[Part]:
    gateways = ["kafka", "rocketmq", "amqp", "http", "console"]
    features = ["topic-files", "node-core", *gateways, "mirror", "archive", "cli", "testing"]
    checks = shell(*map(lint_feature, features), f"{LINT} tests/jobs/check")
    vet = shell(*(f"go vet -C tests/interop/{module} ." for module in ("tools/go", "rocketmq/go-grpc")))
    clippy = "cargo clippy --locked --target-dir ../../../../target/tools/cargo -- -D warnings"
    clients = [file.parent.relative_to(ROOT) for file in sorted(ROOT.glob("tests/interop/rocketmq/*/Cargo.toml"))]
    tool_lints = [*vet, *shell(*(f"cd {client}; cargo fmt --check && {clippy}" for client in clients))]
    return [
        Part("features", "each Cargo feature alone", checks, [*RUST, tools.CLIPPY]),
        Part(
            "lint-tools",
            "go vet, rustfmt and clippy of the programs with large dependencies",
            tool_lints,
            [GO, *RUST, tools.RUSTFMT, tools.CLIPPY],
        ),
        Part("install", "installation from the packages and from a git URL", shell("tests/install --debug"), RUST),
        Part(
            "release",
            "the binary on an old glibc, and the Debian package",
            shell("tests/release/run"),
            [*NAMESPACES, MICROMAMBA, debian("systemd-analyze", "systemd"), debian("pgrep", "procps")],
            [Part("build-release", "the release files", shell("config/release/build"), [*RUST, tools.LLVM_TOOLS, GO])],
        ),
        Part("macos", "compilation for macOS on Apple silicon", shell("tests/macos"), [*RUST, tools.MACOS_STD]),
    ]
