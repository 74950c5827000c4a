"""What the suites need of the machine, and how it is installed."""

import os
from dataclasses import dataclass


@dataclass(frozen=True)
class Tool:
    name: str
    # Lines of bash: one that succeeds if the tool is usable, and one that installs it.
    probe: str
    install: str | None
    advice: str


def debian(program: str, package: str = "", probe: str = "") -> Tool:
    package = package or program
    apt = ("" if os.geteuid() == 0 else "sudo -n ") + "env DEBIAN_FRONTEND=noninteractive apt-get -qq"
    install = f"{apt} install -y --no-install-recommends {package}"
    line = f"{install} || {{ {apt} update; {install}; }}"
    return Tool(program, probe or f"command -v {program}", line, f"install the package {package}")


def _component(name: str, probe: str) -> Tool:
    install = f"rustup component add {name}"
    return Tool(name, probe, install, f"run `{install}`")


CC = debian("cc", "gcc libc6-dev")
RUST = [Tool("cargo", "cargo --version", None, "install Rust with rustup"), CC]
RUSTFMT = _component("rustfmt", "cargo fmt --version")
CLIPPY = _component("clippy", "cargo clippy --version")
LLVM_TOOLS = _component("llvm-tools", 'test -x "$(rustc --print target-libdir)/../bin/llvm-profdata"')
MACOS_STD = _component("rust-std-aarch64-apple-darwin", "rustup target list --installed | grep aarch64-apple-darwin")

VENV = "target/tools/python"
PYTHON = [
    debian("venv", "python3-venv", probe="python3 -c 'import ensurepip'"),
    Tool(
        "the Python environment",
        f"cmp tests/requirements.txt {VENV}/requirements.txt && {VENV}/bin/pytest --version",
        f"python3 -m venv {VENV} && {VENV}/bin/pip install -q --disable-pip-version-check --no-compile"
        f" -r tests/requirements.txt && cp tests/requirements.txt {VENV}",
        f"delete {VENV}, and check that pip can reach its index",
    ),
]

JAVA = [debian("java", "default-jdk-headless"), debian("javac", "default-jdk-headless"), debian("mvn", "maven")]
GO = debian("go", "golang-go")
NODE = [debian("node", "nodejs"), debian("npm")]
CURL = debian("curl")
KCAT = debian("kcat")
OPENSSL = debian("openssl")
TERMINAL = debian("script", "bsdutils", probe="script -qec true /dev/null")
FAKETIME = debian("faketime", probe="faketime '2001-02-03 12:00:00' date +%Y | grep -x 2001")
MICROMAMBA = Tool("micromamba", "command -v micromamba", None, "install micromamba")
MDBOOK_PREFIX = "target/tools/mdbook"
MDBOOK = [
    MICROMAMBA,
    Tool(
        "mdbook",
        f"{MDBOOK_PREFIX}/bin/mdbook --version",
        f'micromamba create -q -y -p "$PWD/{MDBOOK_PREFIX}" -c conda-forge mdbook=0.5.2',
        f"delete {MDBOOK_PREFIX}, and check that micromamba can reach conda-forge",
    ),
]

NAMESPACES = [
    debian("ip", "iproute2"),
    debian("nft", "nftables"),
    Tool(
        "a network namespace",
        "unshare --net sh -ec 'ip link add b0 type bridge; ip link add v0 type veth peer name v1;"
        " nft add table bridge t'",
        None,
        "run as root, on a kernel with bridges and nftables",
    ),
]
LOOP_DEVICES = Tool(
    "a loop device",
    'dir=$(mktemp -d); trap \'rm -r "$dir"\' EXIT; cd "$dir"; mkdir at; truncate -s 16M disk; mkfs.ext4 -q disk;'
    " mount -o loop disk at; umount at",
    None,
    "run as root, on a kernel with loop devices",
)
