//! The progress of moves and scrubs on stderr: a bar on a terminal, and otherwise an occasional line.

use super::moves::format_bytes;
use crate::{
    output::{self, pluralize},
    time::format_duration,
};
use highwater_client::{ChangeProgress, Membership};
use highwater_protocol::clock;
use indicatif::{ProgressBar, ProgressStyle};
use std::{
    collections::{BTreeMap, VecDeque},
    io::IsTerminal as _,
    time::Duration,
};
use tokio::time::Instant;

/// Time over which the rate is averaged.
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// Delay before the first line, and interval between later ones, when stderr is not a terminal.
const FIRST_LINE_DELAY: Duration = Duration::from_secs(2);
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Shows the progress of a change until it is dropped.
pub(super) struct ProgressDisplay {
    bar: Option<ProgressBar>,
    next_line: Instant,
    /// The bytes that had been copied at each recent poll.
    samples: VecDeque<(Instant, u64)>,
}

impl ProgressDisplay {
    pub(super) fn new() -> Self {
        let style =
            ProgressStyle::with_template("{bar:20} {wide_msg}").unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = std::io::stderr().is_terminal().then(|| ProgressBar::new(1).with_style(style));
        Self { bar, next_line: clock::now() + FIRST_LINE_DELAY, samples: VecDeque::new() }
    }

    pub(super) fn update(&mut self, progress: &ChangeProgress) {
        let rate = self.measure_rate(clock::now(), progress.bytes_copied);
        self.show(progress.bytes_copied, progress.bytes, &describe(progress, rate));
    }

    pub(super) fn show(&mut self, bytes_done: u64, bytes: u64, text: &str) {
        let now = clock::now();
        match &self.bar {
            Some(bar) => {
                bar.set_length(bytes.max(1));
                bar.set_position(bytes_done);
                bar.set_message(output::escape(text).into_owned());
            }
            None if now >= self.next_line => {
                output::eprint_line(text);
                self.next_line = now + LINE_INTERVAL;
            }
            None => {}
        }
    }

    /// Returns the recent rate in bytes per second; 0 while it is unknown.
    fn measure_rate(&mut self, now: Instant, bytes_copied: u64) -> u64 {
        self.samples.retain(|(at, _)| now.duration_since(*at) <= RATE_WINDOW);
        self.samples.push_back((now, bytes_copied));

        let (since, bytes_before) = self.samples[0];
        match u64::try_from(now.duration_since(since).as_millis()) {
            Ok(ms @ 1_000..) => bytes_copied.saturating_sub(bytes_before).saturating_mul(1_000) / ms,
            _ => 0,
        }
    }
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        self.bar.iter().for_each(ProgressBar::finish_and_clear);
    }
}

fn describe(progress: &ChangeProgress, rate: u64) -> String {
    if let Some(error) = &progress.error {
        return format!("waiting for the cluster: {error}");
    }
    if progress.running.is_empty() {
        return match &progress.node {
            Some(node) if node.membership == Membership::Removing => {
                format!(
                    "waiting for the controller to remove node {0}; if this lasts, repeat `cluster remove {0}`",
                    node.node
                )
            }
            Some(node) => format!("node {} still has {}", node.node, pluralize(node.leaderships.into(), "leadership")),
            None => "finishing".into(),
        };
    }

    let mut text = format!(
        "{} of {} done, {} of {}",
        output::format_count((progress.moves - progress.running.len()) as u64),
        pluralize(progress.moves as u64, "move"),
        format_bytes(progress.bytes_copied),
        format_bytes(progress.bytes)
    );

    let mut obstacles = BTreeMap::<&str, usize>::new();
    for reason in progress.running.iter().filter_map(|it| it.waiting_for.as_deref()) {
        *obstacles.entry(reason).or_default() += 1;
    }

    // A stalled move has no end in sight, whatever the rate of the others.
    if let Some((reason, moves)) = obstacles.into_iter().max_by_key(|(_, moves)| *moves) {
        text += &format!("; {} waiting for {reason}", pluralize(moves as u64, "move"));
    } else if rate > 0 && progress.bytes_copied < progress.bytes {
        let seconds_left = (progress.bytes - progress.bytes_copied).div_ceil(rate);
        text += &format!(", {}/s, {} left", format_bytes(rate), format_duration(seconds_left.saturating_mul(1_000)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_client::ReplicaMove;
    use highwater_protocol::construct;

    #[test]
    fn progress_gives_the_time_left_or_names_what_a_move_waits_for() {
        let running = vec![ReplicaMove::default(); 2];
        let mut progress = construct!(ChangeProgress {
            running,
            moves: 3,
            bytes_copied: 500_000_000,
            bytes: 2_000_000_000,
            ..Default::default()
        });
        assert_eq!(describe(&progress, 0), "1 of 3 moves done, 500.0 MB of 2.0 GB");
        assert_eq!(
            describe(&progress, 20_000_000),
            "1 of 3 moves done, 500.0 MB of 2.0 GB, 20.0 MB/s, 1 min 15 s left"
        );

        progress.running[1].waiting_for = Some("node 4 (unreachable)".into());
        assert!(describe(&progress, 20_000_000).ends_with("2.0 GB; 1 move waiting for node 4 (unreachable)"));
    }
}
