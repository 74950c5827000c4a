"""Headless Chromium, and a test case that fails if a page misbehaves."""

import os
import shutil
import unittest
from pathlib import Path
from typing import ClassVar

from playwright.sync_api import (
    Browser,
    ConsoleMessage,
    Dialog,
    Locator,
    Page,
    Request,
    Response,
    expect,
    sync_playwright,
)

from harness import require_programs

# Only a failing test waits this long.
TIMEOUT_MS = 90_000
AUDIT = (Path(__file__).parent / "audit.js").read_text()


class BrowserTest(unittest.TestCase):
    """Fails on a script error, a violation of the content security policy, a dialog, a missing asset, a page that
    cannot be rendered, or a request to another host.

    `CHROMIUM` names the browser. If `SCREENSHOTS` names a directory, `audit` saves each page there.
    """

    browser: ClassVar[Browser]

    @classmethod
    def setUpClass(cls) -> None:
        chromium = os.environ.get("CHROMIUM", "chromium")
        require_programs(chromium)
        playwright = cls.enterClassContext(sync_playwright())
        cls.browser = playwright.chromium.launch(executable_path=shutil.which(chromium))
        cls.addClassCleanup(cls.browser.close)
        expect.set_options(timeout=TIMEOUT_MS)

    def setUp(self) -> None:
        self.problems: list[str] = []
        self.addCleanup(lambda: self.assertEqual(self.problems, []))

    def open(self, url: str, path: str = "/", scripts: bool = True) -> Page:
        """Opens a page of the console at `url`, without cookies. It becomes `self.page`."""
        context = self.browser.new_context(base_url=url, java_script_enabled=scripts, reduced_motion="reduce")
        context.set_default_timeout(TIMEOUT_MS)
        self.addCleanup(context.close)

        def on_message(message: ConsoleMessage) -> None:
            # Chromium logs each error status, which is the right response to a rejected request.
            if message.type in ("error", "warning") and not message.text.startswith("Failed to load resource"):
                self.problems.append(message.text)

        def on_dialog(dialog: Dialog) -> None:
            self.problems.append(f"dialog: {dialog.message}")
            dialog.dismiss()

        def on_request(request: Request) -> None:
            if not request.url.startswith(f"{url}/"):
                self.problems.append(f"request to {request.url}")

        def on_response(response: Response) -> None:
            is_page = response.request.resource_type in ("document", "fetch")
            if response.status == 500 or (response.status >= 400 and not is_page):
                self.problems.append(f"status {response.status} of {response.url}")

        self.page = context.new_page()
        self.page.on("console", on_message)
        self.page.on("pageerror", lambda error: self.problems.append(str(error)))
        self.page.on("dialog", on_dialog)
        self.page.on("request", on_request)
        self.page.on("response", on_response)
        self.page.goto(path)
        return self.page

    def follow(self, link: str) -> None:
        with self.page.expect_navigation():
            self.page.get_by_role("link", name=link, exact=True).first.click()

    def submit(self, button: str, fields: dict[str, str] | None = None, within: Locator | None = None) -> None:
        """Fills in fields by their labels, presses a button, and waits for the next page."""
        scope = within or self.page
        for label, value in (fields or {}).items():
            field = scope.get_by_label(label, exact=True)
            if field.evaluate("field => field.tagName") == "SELECT":
                field.select_option(value)
            else:
                field.fill(value)
        with self.page.expect_navigation():
            scope.get_by_role("button", name=button, exact=True).click()

    def unfold(self, title: str) -> None:
        summary = self.page.locator("summary", has_text=title)
        if not summary.evaluate("summary => summary.parentNode.open"):
            summary.click()

    def figure(self, label: str) -> Locator:
        """Returns the value under a label, such as a queue's `Ready`."""
        return self.page.locator(f".stats dt:text-is('{label}') + dd")

    def expect_notice(self, text: str) -> None:
        self.assertIn(text, self.page.locator("main > .banner.good, #error").first.inner_text())

    def expect_error(self, text: str) -> None:
        self.assertIn(text.lower(), self.page.get_by_role("alert").first.inner_text().lower())

    def audit(self, name: str) -> None:
        """Checks the page's layout, contrast and labels: on a phone, and on a laptop in both themes."""
        for variant, width, is_dark in (("phone", 360, False), ("dark", 1280, True), ("light", 1280, False)):
            self.page.set_viewport_size({"width": width, "height": 720})
            self.page.emulate_media(color_scheme="dark" if is_dark else "light")
            self.problems += [f"{name}, {variant}: {problem}" for problem in self.page.evaluate(AUDIT)]
            if directory := os.environ.get("SCREENSHOTS"):
                self.page.screenshot(path=Path(directory) / f"{variant}-{name}.png", full_page=True)
