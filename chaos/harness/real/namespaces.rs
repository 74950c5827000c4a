//! Network namespaces for injecting network faults: one per node, and one more for the bridge and the clients.
//!
//! ```text
//!  node 1: eth0 10.77.0.1 ──── n1 ┐
//!  node 2: eth0 10.77.0.2 ──── n2 ├ bridge with nftables ── 10.77.0.254: this thread
//!  node 3: eth0 10.77.0.3 ──── n3 ┘
//! ```
//! The namespaces are unnamed and held only by open files of this process, so they vanish with it however it ends, and
//! concurrent runs do not collide. The machine's own network is never touched. A thread is in one namespace at a time;
//! the processes that it starts and the sockets that it opens are in the same one.

use super::net::{LinkRule, LinkRules};
use anyhow::Context as _;
use std::{
    cell::Cell,
    fmt::Write as _,
    fs::File,
    io::{self, Write as _},
    net::IpAddr,
    os::fd::AsRawFd as _,
    process::{Command, Stdio},
};

/// The namespaces of one cluster. The creating thread stays in the bridge's namespace until this value is dropped.
pub(super) struct Namespaces {
    original: File,
    bridge: File,
    nodes: Vec<File>,
    dropped: Cell<u64>,
}

impl Namespaces {
    /// Creates the namespaces and the bridge, and moves this thread into the bridge's namespace.
    pub(super) fn create(nodes: u16) -> anyhow::Result<Self> {
        let original = sys::current_namespace()?;
        let bridge = sys::create_namespace().context("failed to create a network namespace")?;
        let mut namespaces = Self { original, bridge, nodes: Vec::new(), dropped: Cell::default() };
        run_ip_batch(
            "link set lo up\nlink add bridge type bridge\naddr add 10.77.0.254/24 dev bridge\nlink set bridge up\n",
        )?;

        for node in 1..=u32::from(nodes) {
            let namespace = sys::create_namespace()?;
            run_ip_batch("link set lo up\n")?;
            sys::enter_namespace(&namespaces.bridge)?;
            let namespace_path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
            run_ip_batch(&format!(
                "link add n{node} type veth peer name eth0 netns {namespace_path}\n\
                 link set n{node} master bridge\nlink set n{node} up\n"
            ))?;
            namespaces.nodes.push(namespace);

            // With segmentation offload disabled, the rules apply to each datagram separately.
            let commands = format!(
                "addr add {} dev eth0\nlink set eth0 gso_max_segs 1\nlink set eth0 up\n",
                format_args!("{}/24", address(node))
            );
            namespaces.run_in_namespace(node, || run_ip_batch(&commands))??;
        }

        namespaces.set_rules(&LinkRules::new())?;
        Ok(namespaces)
    }

    /// Runs `action` in the node's namespace.
    pub(super) fn run_in_namespace<T>(&self, node: u32, action: impl FnOnce() -> T) -> io::Result<T> {
        sys::enter_namespace(&self.nodes[node as usize - 1])?;
        let result = action();
        sys::enter_namespace(&self.bridge)?;
        Ok(result)
    }

    /// Replaces all rules that drop, duplicate or delay packets between nodes.
    pub(super) fn set_rules(&self, rules: &LinkRules) -> anyhow::Result<()> {
        self.dropped.set(self.dropped_packet_count());
        run_command("nft", &["-f", "-"], &build_ruleset(rules))?;

        for node in 1..=u32::try_from(self.nodes.len()).unwrap_or(0) {
            let delaying =
                rules.iter().find(|((_, to), rule)| *to == node && (!rule.delay.is_zero() || !rule.jitter.is_zero()));
            let _ = run_command("tc", &["qdisc", "del", "dev", &format!("n{node}"), "root"], "");
            if let Some((_, rule)) = delaying {
                add_delay(node, rule)?;
            }
        }
        Ok(())
    }

    /// Returns the number of packets that rules have dropped.
    pub(super) fn dropped_packet_count(&self) -> u64 {
        let listing =
            run_command("nft", &["list", "tables"], "").and_then(|tables| match tables.contains("bridge chaos") {
                true => run_command("nft", &["list", "table", "bridge", "chaos"], ""),
                false => Ok(String::new()),
            });
        self.dropped.get() + sum_counters(&listing.unwrap_or_default())
    }

    /// Takes the node's port of the bridge down, as if its cable were pulled, or brings it up again (`is_up`).
    pub(super) fn set_interface_up(&self, node: u32, is_up: bool) -> anyhow::Result<()> {
        run_ip_batch(&format!("link set n{node} {}\n", if is_up { "up" } else { "down" }))
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        let _ = sys::enter_namespace(&self.original);
    }
}

/// Returns a node's IP address.
pub(super) fn address(node: u32) -> IpAddr {
    IpAddr::from([10, 77, 0, u8::try_from(node).unwrap_or(u8::MAX)])
}

/// Returns why this machine cannot delay packets; `None` if it can.
pub(super) fn delay_unavailable_reason() -> Option<String> {
    let result = Namespaces::create(1).and_then(|_namespaces| {
        add_delay(1, &LinkRule { delay: std::time::Duration::from_millis(1), ..LinkRule::default() })
    });
    result.err().map(|error| format!("{error:#}"))
}

/// Returns why namespaces or their rules are unavailable here; `None` if they work.
pub(super) fn unavailable_reason() -> Option<String> {
    let rule = LinkRule { loss_percent: 1, duplicate_percent: 1, cut: true, ..LinkRule::default() };
    let result = Namespaces::create(2).and_then(|namespaces| namespaces.set_rules(&[((1, 2), rule)].into()));
    result.err().map(|error| format!("{error:#}"))
}

/// Delays all packets to the node by the rule's `delay`, plus up to its `jitter`.
fn add_delay(node: u32, rule: &LinkRule) -> anyhow::Result<()> {
    let half = rule.jitter / 2;
    let mean = format!("{}us", (rule.delay + half).as_micros());
    let half = format!("{}us", half.as_micros());
    let device = format!("n{node}");
    run_command("tc", &["qdisc", "add", "dev", &device, "root", "netem", "delay", &mean, &half], "")?;
    Ok(())
}

#[cfg(target_os = "linux")]
mod sys {
    use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};
    use std::{fs::File, io, os::fd::AsFd as _};

    pub(super) fn current_namespace() -> io::Result<File> {
        File::open("/proc/thread-self/ns/net")
    }

    pub(super) fn enter_namespace(namespace: &File) -> io::Result<()> {
        Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
    }

    /// Creates a namespace and moves this thread into it.
    #[allow(unsafe_code, reason = "only `unshare` creates an unnamed namespace")]
    pub(super) fn create_namespace() -> io::Result<File> {
        // SAFETY: file descriptors stay shared between threads; only the network namespace is unshared.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
        current_namespace()
    }
}

#[cfg(not(target_os = "linux"))]
mod sys {
    use std::{fs::File, io};

    fn unsupported<T>() -> io::Result<T> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "network namespaces require Linux"))
    }

    pub(super) fn current_namespace() -> io::Result<File> {
        unsupported()
    }

    pub(super) fn enter_namespace(_namespace: &File) -> io::Result<()> {
        unsupported()
    }

    pub(super) fn create_namespace() -> io::Result<File> {
        unsupported()
    }
}

fn run_ip_batch(lines: &str) -> anyhow::Result<()> {
    run_command("ip", &["-batch", "-"], lines).map(drop)
}

/// Runs a program with `input` on stdin, and returns its stdout.
fn run_command(program: &str, args: &[&str], input: &str) -> anyhow::Result<String> {
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("failed to run {program}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // The program may exit before it has read everything; its exit status shows that.
        let _ = stdin.write_all(input.as_bytes());
    }

    let output = child.wait_with_output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{program} {} failed: {}", args.join(" "), error.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Builds the `nft` ruleset. Only IP is dropped: ARP keeps working, so that a single direction can be cut.
fn build_ruleset(rules: &LinkRules) -> String {
    let mut drop_rules = String::new();
    let mut duplicate_chains = String::new();
    for ((from, to), rule) in rules {
        let link = format!("    iifname \"n{from}\" oifname \"n{to}\" ether type ip");
        let LinkRule { cut, loss_percent, duplicate_percent, .. } = *rule;
        if cut {
            let _ = writeln!(drop_rules, "{link} counter drop");
        } else if loss_percent > 0 {
            let _ = writeln!(drop_rules, "{link} {}counter drop", nft_random_packet_match(loss_percent));
        }

        if !cut && duplicate_percent > 0 {
            let selector = format!("ip daddr {} {}", address(*to), nft_random_packet_match(duplicate_percent));
            let _ = writeln!(duplicate_chains, "  chain from_{from}_to_{to} {{");
            let _ = writeln!(
                duplicate_chains,
                "    type filter hook ingress device \"n{from}\" priority {to}; policy accept;"
            );
            let _ = writeln!(duplicate_chains, "    {selector}dup to \"n{to}\"\n  }}");
        }
    }

    format!(
        "table bridge chaos\ndelete table bridge chaos\ntable netdev chaos\ndelete table netdev chaos\n\
         table bridge chaos {{\n  chain cross {{\n    type filter hook forward priority 0; policy accept;\n\
         {drop_rules}  }}\n}}\n\
         table netdev chaos {{\n{duplicate_chains}}}\n"
    )
}

/// Builds an `nft` match for `percent` of the packets.
fn nft_random_packet_match(percent: u32) -> String {
    if percent < 100 { format!("numgen random mod 100 < {percent} ") } else { String::new() }
}

/// Sums the `counter packets N` values in an `nft` listing.
fn sum_counters(listing: &str) -> u64 {
    let counts = listing.split("counter packets ").skip(1);
    counts.filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::report_skipped_test;
    use std::{net::UdpSocket, time::Duration};

    #[test]
    fn network_fault_injector_translates_faults_into_nftables_rules() {
        let lossy = LinkRule { loss_percent: 3, duplicate_percent: 2, ..LinkRule::default() };
        let text = build_ruleset(&[((1, 2), LinkRule { cut: true, ..lossy }), ((2, 1), lossy)].into());
        assert!(text.contains("iifname \"n1\" oifname \"n2\" ether type ip counter drop\n"));
        assert!(text.contains("iifname \"n2\" oifname \"n1\" ether type ip numgen random mod 100 < 3 counter drop\n"));
        assert_eq!(text.matches("dup to").count(), 1, "a cut link must not duplicate packets");
        assert_eq!(sum_counters("a counter packets 3 bytes 84 drop\nb counter packets 4 bytes 9 drop\n"), 7);
    }

    /// Checks that a rule affects only its own direction between two nodes. Needs root; reports that it was skipped
    /// otherwise.
    #[test]
    fn fault_between_network_namespaces_affects_only_the_specified_direction() {
        let namespaces = match Namespaces::create(2) {
            Ok(namespaces) => namespaces,
            Err(error) => return report_skipped_test(&format!("{error:#}")),
        };
        let bind =
            |node| namespaces.run_in_namespace(node, || UdpSocket::bind((address(node), 9000))).unwrap().unwrap();
        let (one, two, mut buffer) = (bind(1), bind(2), [0; 16]);
        let mut send = |from: &UdpSocket, to: &UdpSocket, times: usize| {
            from.send_to(b"hello", to.local_addr().unwrap()).unwrap();
            for _ in 0..times {
                to.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
                to.recv_from(&mut buffer).unwrap();
            }
            to.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
            assert!(to.recv_from(&mut buffer).is_err(), "received more than {times} datagrams");
        };

        send(&one, &two, 1);
        send(&two, &one, 1);

        namespaces.set_rules(&[((1, 2), LinkRule { cut: true, ..LinkRule::default() })].into()).unwrap();
        send(&one, &two, 0);
        send(&two, &one, 1);
        assert_eq!(namespaces.dropped_packet_count(), 1);

        namespaces.set_rules(&[((1, 2), LinkRule { duplicate_percent: 100, ..LinkRule::default() })].into()).unwrap();
        send(&one, &two, 2);
        send(&two, &one, 1);

        namespaces.set_rules(&LinkRules::new()).unwrap();
        namespaces.set_interface_up(2, false).unwrap();
        send(&one, &two, 0);

        namespaces.set_interface_up(2, true).unwrap();
        // The first datagrams are lost until ARP has resolved the address again.
        two.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let arrives =
            || one.send_to(b"hello", two.local_addr().unwrap()).is_ok() && two.recv_from(&mut [0; 16]).is_ok();
        assert!((0..600).any(|_| arrives()));
        assert_eq!(namespaces.dropped_packet_count(), 1, "the drop count must survive rule changes");
    }
}
