//! Finds and signals all processes of jobs.
//!
//! A process belongs to a job if it is in the job's session, if it is an orphan with the job's id in its environment,
//! or if it descends from such a process. Without Linux's `/proc`, only the job's process group is reached.

use super::launcher::JOB_ID_ENV;
use rustix::process::{self, Pid, RawPid, Signal};
use std::{
    collections::{HashMap, HashSet},
    fs,
};

/// Start of a process, in clock ticks since the machine's boot. Together with the pid it identifies the process.
pub(super) type StartTime = u64;

/// The fields of `/proc/PID/stat` that relate a process to others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ProcessStat {
    pid: RawPid,
    parent: RawPid,
    group: RawPid,
    session: RawPid,
    started: StartTime,
}

impl ProcessStat {
    /// Reads a live process; `None` if it has exited.
    fn read(pid: RawPid) -> Option<Self> {
        Self::parse(pid, &String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/stat")).ok()?))
    }

    fn parse(pid: RawPid, stat: &str) -> Option<Self> {
        // The program's name, in parentheses, may contain any character.
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        fields.next().filter(|state| !["Z", "X"].contains(state))?;
        Some(Self {
            pid,
            parent: fields.next()?.parse().ok()?,
            group: fields.next()?.parse().ok()?,
            session: fields.next()?.parse().ok()?,
            started: fields.nth(15)?.parse().ok()?,
        })
    }
}

/// Returns the start of this process. `None` without `/proc`, or if it shows another PID namespace, whose pids would
/// name other processes here.
pub(super) fn own_start_time() -> Option<StartTime> {
    let pid = process::getpid().as_raw_pid();
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let namespaces = status.lines().find_map(|line| line.strip_prefix("NSpid:")).map_or(1, |pids| {
        // One pid for each namespace from that of `/proc` down to this process's.
        pids.split_whitespace().count()
    });
    let is_own_namespace = namespaces == 1 && fs::read_link("/proc/self").ok()?.to_str()?.parse() == Ok(pid);
    Some(ProcessStat::read(pid).filter(|_| is_own_namespace)?.started)
}

/// A snapshot of the processes that started no earlier than a worker.
pub(super) struct ProcessTable {
    /// Each process, with its job id if it may be an orphan and has one.
    processes: Vec<(ProcessStat, Option<String>)>,
    children: HashMap<RawPid, Vec<ProcessStat>>,
}

impl ProcessTable {
    pub(super) fn read(worker_started: StartTime) -> Option<Self> {
        let pids = fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let stats: Vec<_> = pids.filter_map(ProcessStat::read).filter(|it| it.started >= worker_started).collect();

        // An orphan is adopted by the worker or by one of its ancestors.
        let younger: HashSet<_> = stats.iter().filter(|it| it.started > worker_started).map(|it| it.pid).collect();
        let job_id = |stat: &ProcessStat| if younger.contains(&stat.parent) { None } else { read_job_id(stat.pid) };
        Some(Self::new(stats.iter().map(|stat| (*stat, job_id(stat))).collect()))
    }

    fn new(processes: Vec<(ProcessStat, Option<String>)>) -> Self {
        let mut children = HashMap::<_, Vec<_>>::new();
        for (stat, _) in &processes {
            children.entry(stat.parent).or_default().push(*stat);
        }
        Self { processes, children }
    }
}

fn read_job_id(pid: RawPid) -> Option<String> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut variables = environment.split(|byte| *byte == 0);
    let id = variables.find_map(|variable| variable.strip_prefix(JOB_ID_ENV.as_bytes())?.strip_prefix(b"="))?;
    String::from_utf8(id.to_vec()).ok()
}

/// The processes of one job, or of all jobs of a worker.
pub(super) struct ProcessTree {
    /// Pids of the commands, which are also the ids of their sessions and process groups.
    sessions: HashSet<RawPid>,
    /// A job's id, or a worker's, with which the ids of its jobs begin.
    id: String,
    /// The processes in the latest snapshot; `None` if there was none. They still belong to the tree when their parents
    /// have exited.
    members: Option<HashMap<RawPid, ProcessStat>>,
}

impl ProcessTree {
    pub(super) fn new(sessions: impl IntoIterator<Item = RawPid>, id: &str) -> Self {
        // As the id of a process group, 1 would select every process.
        Self { sessions: sessions.into_iter().filter(|pid| *pid > 1).collect(), id: id.to_owned(), members: None }
    }

    /// Finds the tree's processes in a snapshot.
    pub(super) fn update(&mut self, table: &ProcessTable) {
        let known = self.members.take().unwrap_or_default();
        let has_id = |id: &str| id.strip_prefix(&self.id).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'));
        let roots = table.processes.iter().filter(|(stat, job_id)| {
            self.sessions.contains(&stat.session)
                || self.sessions.contains(&stat.pid)
                || job_id.as_deref().is_some_and(has_id)
                || known.get(&stat.pid).is_some_and(|known| known.started == stat.started)
        });

        let mut pending: Vec<_> = roots.map(|(stat, _)| *stat).collect();
        let mut members = HashMap::new();
        while let Some(stat) = pending.pop() {
            if members.insert(stat.pid, stat).is_none() {
                pending.extend(table.children.get(&stat.pid).into_iter().flatten());
            }
        }
        self.members = Some(members);
    }

    pub(super) fn is_empty(&self) -> bool {
        match &self.members {
            Some(members) => members.is_empty(),
            None => !self.groups().any(|group| process::test_kill_process_group(group).is_ok()),
        }
    }

    /// Sends a signal to each process once. Processes that have exited, or belong to another user, are skipped.
    pub(super) fn signal(&self, signal: Signal) {
        for group in self.groups() {
            let _ = process::kill_process_group(group, signal);
        }

        let members = self.members.iter().flat_map(HashMap::values);
        for pid in members.filter(|it| !self.sessions.contains(&it.group)).filter_map(|it| Pid::from_raw(it.pid)) {
            let _ = process::kill_process(pid, signal);
        }
    }

    fn groups(&self) -> impl Iterator<Item = Pid> {
        self.sessions.iter().copied().filter_map(Pid::from_raw)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(pid: RawPid, parent: RawPid, session: RawPid, job_id: Option<&str>) -> (ProcessStat, Option<String>) {
        (ProcessStat { pid, parent, group: session, session, started: 7 }, job_id.map(str::to_owned))
    }

    fn members(tree: &mut ProcessTree, processes: Vec<(ProcessStat, Option<String>)>) -> Vec<RawPid> {
        tree.update(&ProcessTable::new(processes));
        let mut pids: Vec<_> = tree.members.iter().flat_map(HashMap::keys).copied().collect();
        pids.sort_unstable();
        pids
    }

    #[test]
    fn tree_has_the_session_marked_orphans_and_their_descendants_but_no_other_job() {
        let processes = vec![
            entry(20, 10, 20, None),
            entry(21, 20, 21, None),
            entry(22, 10, 22, Some("w-1")),
            entry(23, 22, 23, None),
            entry(30, 10, 30, Some("w-12")),
            entry(40, 1, 40, None),
        ];
        assert_eq!(members(&mut ProcessTree::new([], "w"), processes.clone()), [22, 23, 30]);

        let mut job = ProcessTree::new([20], "w-1");
        assert_eq!(members(&mut job, processes), [20, 21, 22, 23]);
        assert_eq!(members(&mut job, vec![entry(21, 10, 21, None)]), [21], "an orphan stays in its tree");
    }

    #[test]
    fn stat_parser_skips_any_program_name_and_ignores_zombies() {
        let stat = |state| format!("9 (a) R 1 (b) {state} 2 3 4 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 555 0");
        let expected = ProcessStat { pid: 9, parent: 2, group: 3, session: 4, started: 555 };
        assert_eq!(ProcessStat::parse(9, &stat("S")), Some(expected));
        assert_eq!(ProcessStat::parse(9, &stat("Z")), None);
    }
}
