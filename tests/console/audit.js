// Returns what makes the current page hard to read or to operate.
() => {
  const problems = new Set();
  const describe = (element) => element.outerHTML.slice(0, 120);
  const visible = (selector) => [...document.querySelectorAll(selector)].filter((it) => it.checkVisibility());

  if (document.documentElement.scrollWidth > innerWidth) problems.add("the page scrolls sideways");
  if (visible("h1").length !== 1) problems.add("the page needs one main heading");

  for (const control of visible("a, button, summary, input, select, textarea")) {
    const label = control.matches("input, select, textarea") ? control.labels[0] : control;
    if (!control.ariaLabel && !label?.textContent.trim()) problems.add(`no label: ${describe(control)}`);
    if (control.tabIndex < 0) problems.add(`not reachable by keyboard: ${describe(control)}`);
  }

  // Contrast as WCAG 2 defines it. The canvas blends translucent layers.
  const canvas = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });
  function luminance(layers) {
    for (const colour of layers) {
      canvas.fillStyle = colour;
      canvas.fillRect(0, 0, 1, 1);
    }
    const linear = (value) => (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4);
    const [red, green, blue] = [...canvas.getImageData(0, 0, 1, 1).data].map((byte) => linear(byte / 255));
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
  }
  const backgrounds = (it) => (it ? [...backgrounds(it.parentElement), getComputedStyle(it).backgroundColor] : []);

  for (const element of visible("body *")) {
    if (![...element.childNodes].some((node) => node.nodeType === Node.TEXT_NODE && node.data.trim())) continue;
    const pair = [luminance(backgrounds(element)), luminance([getComputedStyle(element).color])];
    const contrast = (Math.max(...pair) + 0.05) / (Math.min(...pair) + 0.05);
    if (contrast < 4.5) problems.add(`contrast of ${contrast.toFixed(1)}: ${describe(element)}`);
  }
  return [...problems];
}
