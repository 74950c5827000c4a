//! Extracts the shell blocks of a Markdown page, and compares output with what the page shows.

/// Matches any text in an expected output.
const WILDCARD: &str = "...";
/// Beginnings of the notices that commands print when they have waited for a second, as on a busy machine.
const WAIT_NOTICES: [&str; 3] = ["waiting for ", "waiting: ", "connecting to "];

/// An `sh` block.
#[derive(Default)]
pub(super) struct Block {
    /// Line number of the opening fence.
    pub(super) line: usize,
    pub(super) commands: Vec<String>,
    /// The `text` block directly after it.
    pub(super) output: Option<String>,
    pub(super) is_interrupted: bool,
    numbers_vary: bool,
}

pub(super) fn parse_blocks(markdown: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut next = Block::default();
    let mut lines = markdown.lines().zip(1..).peekable();

    while let Some((line, number)) = lines.next() {
        match line.trim() {
            "<!-- test: interrupt -->" => next.is_interrupted = true,
            "<!-- test: numbers vary -->" => next.numbers_vary = true,
            "```sh" => {
                next.line = number;
                next.commands = take_fenced_lines(&mut lines);

                while lines.next_if(|(line, _)| line.is_empty()).is_some() {}
                if lines.next_if(|(line, _)| line.trim() == "```text").is_some() {
                    next.output = Some(take_fenced_lines(&mut lines).join("\n"));
                }
                assert!(!(next.is_interrupted && next.accepts("")), "line {number}: no output to wait for");
                blocks.push(std::mem::take(&mut next));
            }
            "```bash" | "```shell" | "```console" => panic!("line {number}: use an `sh` block, so that it is tested"),
            other => assert!(!other.starts_with("<!-- test"), "line {number}: unknown directive {other}"),
        }
    }
    blocks
}

/// Takes the lines up to and including the closing fence, and returns those before it.
fn take_fenced_lines<'a>(lines: &mut impl Iterator<Item = (&'a str, usize)>) -> Vec<String> {
    lines.map(|(line, _)| line.to_owned()).take_while(|line| line.trim() != "```").collect()
}

impl Block {
    /// Whether `output` is what the page shows. A block without expected output accepts any.
    pub(super) fn accepts(&self, output: &str) -> bool {
        self.output.as_ref().is_none_or(|expected| matches(&self.normalize(expected), &self.normalize(output)))
    }

    fn normalize(&self, output: &str) -> String {
        let lines = output.lines().filter(|line| !WAIT_NOTICES.iter().any(|notice| line.starts_with(notice)));
        let lines = lines.map(|line| line.split_whitespace().map(mask_fraction).collect::<Vec<_>>().join(" "));
        let text = lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
        if self.numbers_vary { mask_numbers(&text) } else { text }
    }
}

fn mask_fraction(word: &str) -> &str {
    if word.contains('.') && word.parse::<f64>().is_ok() { "0.0" } else { word }
}

/// Replaces each number, with its decimal point and thousands separators, by `0`.
fn mask_numbers(text: &str) -> String {
    let mut masked: Vec<char> = text.chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
    masked.dedup_by(|next, previous| *next == '0' && *previous == '0');

    let mut masked = String::from_iter(masked);
    while masked.contains("0.0") || masked.contains("0,0") {
        masked = masked.replace("0.0", "0").replace("0,0", "0");
    }
    masked
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((literal, pattern)) = pattern.split_once(WILDCARD) else { return pattern == text };
    let Some(text) = text.strip_prefix(literal) else { return false };
    (0..=text.len()).filter_map(|start| text.get(start..)).any(|rest| matches(pattern, rest))
}

#[test]
fn docs_checker_requires_documented_output_but_allows_wildcards_and_different_spacing() {
    let blocks = parse_blocks("```sh\nlist\n```\n\n```text\nID  NAME\n1   a...z\n```\n");
    assert_eq!(blocks[0].commands, ["list"]);

    for output in ["ID NAME\n1 az\n", "waiting for the cluster\nID     NAME\n\n1 abc\nxyz\n"] {
        assert!(blocks[0].accepts(output), "{output}");
    }
    for output in ["", "ID NAME\n", "ID NAME\n2 az\n", "ID NAME\n1 az\nmore\n", "more\nID NAME\n1 az\n"] {
        assert!(!blocks[0].accepts(output), "{output}");
    }
}

#[test]
fn docs_checker_applies_a_directive_comment_only_to_the_next_code_block() {
    let block = "```sh\nmeasure\n```\n```text\n1,000 in 0.5 s\n```\n";
    let blocks = parse_blocks(&format!("<!-- test: numbers vary -->\n{block}{block}"));

    assert!(blocks[0].accepts("7 in 12.25 s") && !blocks[0].accepts("7 in 12.25 ms"));
    assert!(!blocks[1].accepts("7 in 12.25 s") && blocks[1].accepts("1,000 in 12.25 s"));
}
