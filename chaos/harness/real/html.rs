//! A self-contained HTML report: the verdict, and throughput, latency and memory over time with the faults marked.

use super::{MemorySamples, Report};
use highwater_checker::history::{EventKind, History};
use std::{fmt::Write as _, time::Duration};

/// The time of a record's acknowledgement since the start of the run, and its latency.
type AckSample = (Duration, Duration);

const WIDTH: f64 = 1_060.0;
const HEIGHT: f64 = 220.0;
/// Margin left of a plot for the axis labels, in SVG units; the other margins follow.
const MARGIN_LEFT: f64 = 64.0;
const MARGIN_BOTTOM: f64 = 24.0;
const MARGIN_TOP: f64 = 14.0;
/// The number of fault marks above which they are drawn faintly, so that they do not hide the lines.
const OPAQUE_MARKS_MAX: usize = 50;

/// Suffixes by which a fault event's text is recognised as the end of a fault rather than its start.
const RECOVERY_MESSAGE_SUFFIXES: [&str; 6] =
    ["was resumed", "was healed", "was restarted", "has free disk space again", "has fast syncs again", ": done"];

/// The colours of the nodes' lines. Each is legible in both themes.
const NODE_COLOURS: [&str; 8] =
    ["#2f86d1", "#d9822b", "#a265d6", "#17a2a2", "#d6569b", "#8f9a1c", "#a87858", "#7f8b99"];

const STYLE: &str = "\
:root{color-scheme:light dark;--ink:#1c2430;--soft:#68727f;--line:#d9dee5;--paper:#fff;--sea:#1769aa;--foam:#8cc4ee;--bad:#c2321f;--good:#1c7c4a}\
@media(prefers-color-scheme:dark){:root{--ink:#e4e9f0;--soft:#97a3b2;--line:#323b47;--paper:#12171e;--sea:#62b0ec;--foam:#2c5f89;--bad:#ff7b66;--good:#5fd39a}}\
body{font:15px/1.5 system-ui,sans-serif;color:var(--ink);background:var(--paper);max-width:1100px;margin:2rem auto;padding:0 1rem}\
h1{font-size:1.4rem;margin:0}h2{font-size:1rem;margin:1.6rem 0 .3rem}\
.line{font:14px/1.6 ui-monospace,monospace;border-left:4px solid;padding:.4rem .8rem;margin:1rem 0}\
.good{border-color:var(--good)}.bad{border-color:var(--bad)}\
p,td,li{color:var(--soft)}span{white-space:nowrap}figure{margin:0;overflow-x:auto}svg{width:100%;min-width:900px;height:auto}text{font:11px system-ui,sans-serif;fill:var(--soft)}\
table{border-collapse:collapse}td{padding:.1rem 1rem .1rem 0}td:first-child{text-align:right;font-variant-numeric:tabular-nums}";

/// The timeline of a run: acknowledgements, faults and memory.
#[derive(Default)]
pub struct Timeline {
    /// Each acknowledgement's time since the start, and its latency.
    pub acked: Vec<AckSample>,
    /// Each fault's time in microseconds since the start, and its description.
    pub faults: Vec<(u64, String)>,
    /// The memory of the nodes.
    pub memory: MemorySamples,
    /// What else the run has checked, a sentence each.
    pub checks: Vec<String>,
}

impl Timeline {
    pub(super) fn new(history: &History, acked: Vec<AckSample>) -> Self {
        let faults = history.events.iter().filter_map(|event| match &event.kind {
            EventKind::Fault { text } => Some((event.at, text.clone())),
            _ => None,
        });
        Self { acked, faults: faults.collect(), ..Self::default() }
    }
}

/// Renders the report as an HTML page with the title `about`.
pub fn render_page(about: &str, report: &Report, timeline: &Timeline) -> String {
    let Timeline { acked, faults, memory, checks } = timeline;
    let second = |at: &Duration| usize::try_from(at.as_secs()).unwrap_or(0);
    // The partial second in which the load ends is left out: plotted as a whole second it would look like an outage.
    let seconds = acked.iter().map(|(at, _)| second(at)).max().unwrap_or(0).max(1);
    let mut buckets: Vec<Vec<f64>> = vec![Vec::new(); seconds];
    for (at, latency) in acked.iter().filter(|(at, _)| second(at) < seconds) {
        buckets[second(at)].push(latency.as_secs_f64() * 1_000.0);
    }
    buckets.iter_mut().for_each(|bucket| bucket.sort_by(f64::total_cmp));

    #[allow(clippy::cast_precision_loss, reason = "precision is irrelevant in a plot")]
    let rate: Vec<Option<f64>> = buckets.iter().map(|bucket| Some(bucket.len() as f64)).collect();
    // A second without acknowledgements has no latency.
    let quantile = |percent: usize| -> Vec<Option<f64>> {
        let rank = |len: usize| (len * percent / 100).min(len.saturating_sub(1));
        buckets.iter().map(|bucket| bucket.get(rank(bucket.len())).copied()).collect()
    };

    let mut page = String::new();
    let verdict = if report.passed() { "good" } else { "bad" };
    let _ = write!(
        page,
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>\
         <title>Highwater: {title}</title><style>{STYLE}</style><h1>{title}</h1>\
         <div class='line {verdict}'>{line}<br>{faults_done}</div>",
        title = escape_html(about),
        line = escape_html(&report.summary_line()),
        faults_done = escape_html(&report.fault_summary()),
    );

    let evidence = report.evidence.iter().map(|a| format!("{} in partition {}: {}", a.kind, a.partition, a.evidence));
    for text in report.failures.iter().cloned().chain(evidence) {
        let _ = write!(page, "<div class='line bad'>{}</div>", escape_html(&text));
    }
    for text in &report.not_applied {
        let _ = write!(page, "<p>Skipped on this machine: {}</p>", escape_html(text));
    }

    page += "<h2>Records acknowledged per second</h2>";
    page += "<p><b style='color:var(--bad)'>┆</b> fault starts &emsp;<b style='color:var(--good)'>│</b> fault ends</p>";
    page += &render_chart(&[(&rate, "var(--sea)")], seconds, faults);
    page += "<h2>Acknowledgement latency (ms)</h2>";
    page += "<p><b style='color:var(--sea)'>━</b> median &emsp;<b style='color:var(--foam)'>━</b> 99th percentile</p>";
    page += &render_chart(&[(&quantile(99), "var(--foam)"), (&quantile(50), "var(--sea)")], seconds, faults);
    page += &render_memory(memory, seconds, faults);

    if !checks.is_empty() {
        page += "<h2>Checks</h2><ul>";
        for text in checks {
            let _ = write!(page, "<li>{}", escape_html(text));
        }
        page += "</ul>";
    }

    page += "<h2>Injected faults</h2><table>";
    for (at, text) in faults {
        let _ = write!(page, "<tr><td>{:.1} s<td>{}", micros_to_seconds(*at), escape_html(text));
    }
    page + "</table></html>\n"
}

/// Draws a line for each node; nothing if there are no samples.
fn render_memory(memory: &MemorySamples, seconds: usize, faults: &[(u64, String)]) -> String {
    if memory.0.is_empty() {
        return String::new();
    }

    let mut section = String::from("<h2>Resident memory (MiB)</h2><p>");
    let mut lines = Vec::new();
    for ((name, values), colour) in memory.0.iter().zip(NODE_COLOURS.into_iter().cycle()) {
        let _ = write!(section, "<span><b style='color:{colour}'>━</b> {}</span> &emsp;", escape_html(name));
        lines.push((&values[..seconds.min(values.len())], colour));
    }
    section + "</p>" + &render_chart(&lines, seconds, faults)
}

#[allow(clippy::cast_precision_loss, reason = "precision is irrelevant in a plot")]
fn micros_to_seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

/// Draws an SVG line chart over seconds, broken where there is no value, with a labelled vertical line per fault.
#[allow(clippy::cast_precision_loss, reason = "precision is irrelevant in a plot")]
fn render_chart(lines: &[(&[Option<f64>], &str)], seconds: usize, faults: &[(u64, String)]) -> String {
    let seconds = seconds as f64;
    let top = round_up(lines.iter().flat_map(|(values, _)| values.iter().copied().flatten()).fold(1.0, f64::max));
    let x = |second: f64| MARGIN_LEFT + (WIDTH - MARGIN_LEFT) * (second / seconds).min(1.0);
    let y = |value: f64| MARGIN_TOP + (HEIGHT - MARGIN_TOP - MARGIN_BOTTOM) * (1.0 - value / top);

    let mut svg = format!("<figure><svg viewBox='0 0 {WIDTH} {HEIGHT}' role=img>");
    for part in 0..=4 {
        let value = top * f64::from(part) / 4.0;
        let at = y(value);
        let _ = write!(
            svg,
            "<path d='M{MARGIN_LEFT} {at:.1}H{WIDTH}' stroke='var(--line)'/><text x={:.0} y={:.1} text-anchor=end>{}</text>",
            MARGIN_LEFT - 8.0,
            at + 4.0,
            format_thousands(value),
        );
    }

    for part in 0..=6 {
        let second = seconds * f64::from(part) / 6.0;
        let anchor = if part == 6 { "end" } else { "middle" };
        let _ = write!(svg, "<text x={:.0} y={:.0} text-anchor={anchor}>{second:.0} s</text>", x(second), HEIGHT - 6.0);
    }

    let opacity = if faults.len() > OPAQUE_MARKS_MAX { 0.25 } else { 1.0 };
    for (at, text) in faults {
        let at = x(micros_to_seconds(*at));
        let stroke = match RECOVERY_MESSAGE_SUFFIXES.iter().any(|end| text.ends_with(end))
            && !text.contains("exited on its own")
        {
            true => "stroke='var(--good)'",
            false => "stroke='var(--bad)' stroke-width=1.4 stroke-dasharray='3 3'",
        };
        let _ = write!(
            svg,
            "<path d='M{at:.1} {MARGIN_TOP}V{:.0}' opacity={opacity} {stroke}><title>{}</title></path>",
            HEIGHT - MARGIN_BOTTOM,
            escape_html(text)
        );
    }

    for (values, colour) in lines {
        // A value is plotted at the end of its second, so never before the fault that caused it.
        let points =
            (1u32..).zip(values.iter()).map(|(second, value)| value.map(|value| (x(f64::from(second)), y(value))));
        let _ = write!(
            svg,
            "<path d='{}' fill=none stroke='{colour}' stroke-width=1.8 stroke-linejoin=round stroke-linecap=round />",
            svg_path(points)
        );
    }

    svg + "</svg></figure>"
}

/// Builds an SVG path that joins consecutive points and breaks at each `None`; a lone point is a dot.
fn svg_path(points: impl Iterator<Item = Option<(f64, f64)>>) -> String {
    let mut path = String::new();
    let mut is_continuation = false;
    for point in points {
        if let Some((x, y)) = point {
            let _ = match is_continuation {
                true => write!(path, "L{x:.1} {y:.1}"),
                false => write!(path, "M{x:.1} {y:.1}h0"),
            };
        }
        is_continuation = point.is_some();
    }
    path
}

/// Rounds up to the next of 1, 2, 5, 10, 20 …
fn round_up(value: f64) -> f64 {
    let power = 10f64.powf(value.log10().floor());
    [1.0, 2.0, 5.0, 10.0].into_iter().map(|step| step * power).find(|step| *step >= value).unwrap_or(value)
}

/// Formats a number with thousands separators, like `12,500`; only numbers below ten keep their decimals.
fn format_thousands(value: f64) -> String {
    if value < 10.0 && value.fract() != 0.0 {
        return format!("{value:.2}").trim_end_matches('0').to_owned();
    }

    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index) % 3 == 0 {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chaos_html_report_shows_the_verdict_the_charts_and_the_injected_faults() {
        let report = Report {
            acked: 3,
            lost: 1,
            faults: [("kill", 2)].into(),
            failures: vec!["node 1 <failed>".into()],
            ..Report::default()
        };
        // Nothing is acknowledged in the third second.
        let acked = (0..300).filter(|n| !(100..150).contains(n));
        let acked = acked.map(|n| (Duration::from_millis(n * 20), Duration::from_millis(n))).collect();
        let timeline = Timeline { acked, faults: vec![(2_500_000, "node 1 was killed".into())], ..Timeline::default() };
        let page = render_page("kills", &report, &timeline);

        assert!(page.contains("lost 1") && page.contains("class='line bad'") && page.contains("kill 2"));
        assert!(page.contains("node 1 &lt;failed&gt;") && !page.contains("<failed>"));
        assert_eq!(page.matches("<svg").count(), 2);
        // 2.5 s of 5 s: in the middle of the plot, in both of them.
        assert_eq!(page.matches("M562.0 14V").count(), 2);
        assert!(page.contains("<td>2.5 s<td>node 1 was killed"));

        // Throughput goes down to the axis, latencies are interrupted.
        let paths = page.split("<path d='").filter(|path| path.contains("fill=none"));
        let paths: Vec<&str> = paths.filter_map(|path| path.split('\'').next()).collect();
        assert_eq!(paths.iter().map(|path| path.matches('M').count()).collect::<Vec<_>>(), [1, 2, 2]);
        assert_eq!(paths.iter().map(|path| path.contains(" 196.0")).collect::<Vec<_>>(), [true, false, false]);
    }

    #[test]
    fn chaos_html_report_draws_a_flat_line_for_steady_load() {
        // 50 a second, for 2.1 s.
        let acked = (0..105).map(|n| (Duration::from_millis(n * 20), Duration::from_millis(1))).collect();
        let faults = vec![(500_000, "node 1 was killed".into()), (900_000, "node 1 was restarted".into())];
        let page = render_page("kills", &Report::default(), &Timeline { acked, faults, ..Timeline::default() });

        assert_eq!(page.matches("d='M562.0 14.0h0L1060.0 14.0'").count(), 3, "{page}");
        assert!(page.contains("'3 3'><title>node 1 was killed"));
        assert!(page.contains("'var(--good)'><title>node 1 was restarted"));
    }

    #[test]
    fn chaos_html_report_draws_memory_on_the_time_axis_of_the_load_and_keeps_names_as_text() {
        let name = "<img src=x>";
        let timeline = Timeline {
            acked: vec![(Duration::from_secs(2), Duration::ZERO)],
            faults: vec![(0, name.into())],
            memory: MemorySamples([(name.into(), vec![Some(25.0), Some(50.0), Some(900.0)])].into()),
            checks: vec![name.into()],
        };
        let page = render_page(name, &Report::default(), &timeline);

        assert!(page.contains("d='M562.0 105.0h0L1060.0 14.0' fill=none stroke='#2f86d1'"), "{page}");
        assert!(page.contains("</b> &lt;img src=x&gt;</span>") && !page.contains("<img"));
    }

    #[test]
    fn chaos_html_report_draws_isolated_data_point_as_a_dot() {
        let points = [None, Some((1.0, 2.0)), None, Some((3.0, 4.0)), Some((5.0, 6.0))];
        assert_eq!(svg_path(points.into_iter()), "M1.0 2.0h0M3.0 4.0h0L5.0 6.0");
    }

    #[test]
    fn chart_axes_in_chaos_html_report_end_at_round_numbers() {
        assert_eq!([0.7, 1.0, 3.0, 42.0, 7_800.0].map(round_up), [1.0, 1.0, 5.0, 50.0, 10_000.0]);
        assert_eq!(
            ["0.25", "7,500", "10", "1,250,000"],
            [0.25, 7_500.0, 10.0, 1_250_000.0].map(format_thousands).each_ref().map(String::as_str)
        );
    }
}
