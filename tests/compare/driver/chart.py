"""Bar charts of the medians, for a terminal and as SVG. Each case has a panel with its own scale, which starts at zero."""
from html import escape

from compare.driver.plan import IDLE, MINIMAL, OWN_SUBJECTS, PRODUCE, READ, STEADY, SUBJECTS, Case, Subject
from compare.driver.results import Results

BAR_COLUMNS = 40
# Sizes in the SVG, in pixels.
PANEL_WIDTH, LABEL_WIDTH, BAR_WIDTH, ROW_HEIGHT, MARGIN = 350, 155, 130, 18, 16
PANELS_PER_ROW = 3
OWN, DURABLE, REFERENCE, OTHER = "#0b6bcb", "#59636e", "#d4a72c", "#c3cad2"
LEGEND = {OWN: "Highwater", DURABLE: "Replicated and synced", REFERENCE: "Reference, not a broker", OTHER: "Not comparable: no fsync, or one node"}


def panels(results: Results) -> list[tuple[Case, dict[Subject, float]]]:
    return [(case, medians) for case in (*PRODUCE, READ, STEADY, IDLE) if (medians := results.medians(SUBJECTS, case))]


def heading(case: Case) -> str:
    return f"{case.title} ({case.kind.value}{', less is better' * case.kind.is_less_better})"


def length(value: float, medians: dict[Subject, float], longest: int) -> int:
    return round(longest * value / (max(medians.values()) or 1))


def color(subject: Subject) -> str:
    if subject in OWN_SUBJECTS:
        return OWN
    if subject in MINIMAL:
        return REFERENCE
    return DURABLE if subject.is_durable_peer else OTHER


def terminal(results: Results) -> str:
    width = max(len(it.title) for it in SUBJECTS)
    blocks = []
    for case, medians in panels(results):
        lines = [heading(case)]
        for subject, value in medians.items():
            bar = {OWN: "█", DURABLE: "▒", REFERENCE: "─", OTHER: "░"}[color(subject)] * length(value, medians, BAR_COLUMNS)
            note = " (reference, not a broker)" * (subject in MINIMAL)
            lines.append(f"  {subject.title:<{width}} {value:>9,.0f} {bar}{note}".rstrip())
        blocks.append("\n".join(lines))
    return "\n\n".join(blocks)


def svg(results: Results) -> str:
    shapes, top = [], MARGIN
    remaining = panels(results)
    used = {color(subject) for _, medians in remaining for subject in medians}
    for index, fill in enumerate(it for it in LEGEND if it in used):
        left = MARGIN + index * 180
        shapes += [bar(left, top, 12, fill), text(left + 18, top, LEGEND[fill])]
    top += 2 * ROW_HEIGHT

    while row := remaining[:PANELS_PER_ROW]:
        for column, (case, medians) in enumerate(row):
            shapes += panel(MARGIN + column * PANEL_WIDTH, top, case, medians)
        top += ROW_HEIGHT * (2 + max(len(medians) for _, medians in row))
        remaining = remaining[PANELS_PER_ROW:]

    width = 2 * MARGIN + PANELS_PER_ROW * PANEL_WIDTH
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {top}" font-family="sans-serif" font-size="12" role="img">',
        "<title>Highwater and other brokers: medians of each case</title>",
        # Opaque, so that the text is legible on dark pages too.
        '<rect width="100%" height="100%" fill="#fff"/>',
        *shapes,
        "</svg>\n",
    ])


def panel(left: int, top: int, case: Case, medians: dict[Subject, float]) -> list[str]:
    shapes = [text(left, top, heading(case), ' font-weight="bold"')]
    for row, (subject, value) in enumerate(medians.items(), 1):
        y = top + row * ROW_HEIGHT
        width = length(value, medians, BAR_WIDTH)
        shapes.append(text(left, y, subject.title))
        shapes.append(bar(left + LABEL_WIDTH, y, width, color(subject)))
        shapes.append(text(left + LABEL_WIDTH + width + 4, y, f"{value:,.0f}"))
    return shapes


def bar(left: int, top: int, width: int, fill: str) -> str:
    return f'<rect x="{left}" y="{top}" width="{width}" height="12" fill="{fill}"/>'


def text(left: int, top: int, content: str, attributes: str = "") -> str:
    return f'<text x="{left}" y="{top + 10}"{attributes}>{escape(content)}</text>'
