//! What a record costs in each thread of a local cluster and of this process, for `bench produce --costs`. Only on
//! Linux, and only if the cluster file has the process ids (`dev.toml` does).

use crate::{ClusterFile, output};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fs, path::Path};

/// The kernel's counters at one time.
pub(super) struct Sample {
    /// By process and thread id.
    threads: BTreeMap<(String, String), ThreadSample>,
    udp_sends: f64,
}

#[derive(Default)]
struct ThreadSample {
    name: String,
    cpu_ns: f64,
    context_switches: f64,
    page_faults: f64,
}

/// The costs of one run, per acknowledged record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Costs {
    /// UDP sends of all processes in this network namespace. One send may carry several packets.
    udp_sends: f64,
    threads: Vec<ThreadCosts>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ThreadCosts {
    process: String,
    thread: String,
    /// The thread's share of the CPU time of its process, from 0 to 1.
    cpu_share: f64,
    cpu_us: f64,
    context_switches: f64,
    page_faults: f64,
}

impl Sample {
    /// Reads the counters; `None` if they are unavailable.
    pub(super) fn read(cluster: &ClusterFile) -> Option<Self> {
        let nodes = cluster.nodes.iter().map(|node| Some((format!("node {}", node.id), node.pid?.to_string())));
        let mut processes = nodes.collect::<Option<Vec<_>>>().filter(|nodes| !nodes.is_empty())?;
        processes.push(("client".into(), "self".into()));

        let mut threads = BTreeMap::new();
        for (process, pid) in processes {
            for task in fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
                // A thread may exit meanwhile.
                let Some(thread) = read_thread(&task.path()) else { continue };
                threads.insert((process.clone(), task.file_name().to_string_lossy().into_owned()), thread);
            }
        }
        Some(Self { threads, udp_sends: parse_udp_sends(&fs::read_to_string("/proc/net/snmp").ok()?)? })
    }

    /// Divides the growth of the counters since `before` among `records`. Threads that did not run are left out.
    pub(super) fn costs_since(&self, before: &Self, records: f64) -> Costs {
        let new_thread = ThreadSample::default();
        let costs = self.threads.iter().map(|(key, after)| {
            let before = before.threads.get(key).unwrap_or(&new_thread);
            ThreadCosts {
                process: key.0.clone(),
                thread: after.name.clone(),
                cpu_share: 0.0,
                cpu_us: (after.cpu_ns - before.cpu_ns) / 1e3 / records,
                context_switches: (after.context_switches - before.context_switches) / records,
                page_faults: (after.page_faults - before.page_faults) / records,
            }
        });
        let mut threads: Vec<_> = costs.filter(|thread| thread.cpu_us > 0.0).collect();
        threads.sort_by(|a, b| (&a.process, &a.thread).cmp(&(&b.process, &b.thread)));

        for process in threads.chunk_by_mut(|a, b| a.process == b.process) {
            let cpu_us: f64 = process.iter().map(|thread| thread.cpu_us).sum();
            process.iter_mut().for_each(|thread| thread.cpu_share = thread.cpu_us / cpu_us);
        }
        Costs { udp_sends: (self.udp_sends - before.udp_sends) / records, threads }
    }
}

impl Costs {
    /// Formats the costs of the run with `inflight` records in flight as a summary and a table.
    pub(super) fn format(&self, inflight: usize) -> String {
        let total = |cost: fn(&ThreadCosts) -> f64| self.threads.iter().map(cost).sum::<f64>();
        let columns = ["PROCESS", "THREAD", "CPU %", "CPU US", "CONTEXT SWITCHES", "PAGE FAULTS"];
        let rows = self.threads.iter().map(|thread| {
            vec![
                thread.process.clone(),
                thread.thread.clone(),
                format!("{:.1}", thread.cpu_share * 100.0),
                format!("{:.1}", thread.cpu_us),
                format!("{:.3}", thread.context_switches),
                format!("{:.3}", thread.page_faults),
            ]
        });

        format!(
            "\nper record, with {inflight} in flight: {:.1} us of CPU, {:.3} context switches, {:.3} page faults, \
             {:.3} UDP sends\n{}",
            total(|thread| thread.cpu_us),
            total(|thread| thread.context_switches),
            total(|thread| thread.page_faults),
            self.udp_sends,
            output::format_table(&columns, rows)
        )
    }
}

fn read_thread(task: &Path) -> Option<ThreadSample> {
    let read = |file| fs::read_to_string(task.join(file)).ok();
    parse_thread(&read("stat")?, &read("schedstat")?)
}

/// Parses the name and the minor faults, fields 2 and 10 of proc_pid_stat(5), and the time on a CPU and the number of
/// time slices, fields 1 and 3 of `schedstat`.
fn parse_thread(stat: &str, schedstat: &str) -> Option<ThreadSample> {
    let (name, after_name) = stat.split_once('(')?.1.rsplit_once(") ")?;
    let field = |text: &str, index| text.split_whitespace().nth(index)?.parse::<f64>().ok();
    Some(ThreadSample {
        name: name.to_owned(),
        cpu_ns: field(schedstat, 0)?,
        context_switches: field(schedstat, 2)?,
        page_faults: field(after_name, 7)?,
    })
}

fn parse_udp_sends(snmp: &str) -> Option<f64> {
    let mut lines = snmp.lines().filter(|line| line.starts_with("Udp: ")).map(str::split_whitespace);
    let (_, sends) = lines.next()?.zip(lines.next()?).find(|(name, _)| *name == "OutDatagrams")?;
    sends.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(udp_sends: u32, threads: &[(&str, &str, u32)]) -> Sample {
        let thread = |(process, name, n): &(&str, &str, u32)| {
            let stat = format!("7 ({name}) S 1 2 3 4 5 6 {} 0 0 0", 3 * n);
            let thread = parse_thread(&stat, &format!("{} 9 {}\n", 1_000 * n, 2 * n)).unwrap();
            (((*process).to_owned(), (*name).to_owned()), thread)
        };
        let snmp = format!("Udp: InDatagrams NoPorts InErrors OutDatagrams\nUdp: 1 2 3 {udp_sends}\nUdpLite: 0\n");
        Sample { threads: threads.iter().map(thread).collect(), udp_sends: parse_udp_sends(&snmp).unwrap() }
    }

    #[test]
    fn costs_are_divided_among_records_and_cpu_shares_are_per_process() {
        let before = sample(5, &[("node 1", "a (b)", 10), ("node 1", "idle", 4), ("client", "main", 0)]);
        let after = sample(
            25,
            &[("node 1", "a (b)", 40), ("node 1", "idle", 4), ("node 1", "new", 10), ("client", "main", 20)],
        );

        let costs = after.costs_since(&before, 10.0);

        let rows = costs.threads.iter();
        let rows: Vec<_> =
            rows.map(|t| (&*t.thread, t.cpu_share, t.cpu_us, t.context_switches, t.page_faults)).collect();
        assert_eq!(rows, [("main", 1.0, 2.0, 4.0, 6.0), ("a (b)", 0.75, 3.0, 6.0, 9.0), ("new", 0.25, 1.0, 2.0, 3.0)]);
        assert_eq!(costs.udp_sends, 2.0);
    }
}
