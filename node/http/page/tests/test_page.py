"""The page in headless Chromium, against real nodes. With `$FLEXLOG_SCREENSHOTS`, pictures go to that folder."""

import os
import re
import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from axe_playwright_python.sync_playwright import Axe  # type: ignore[import-untyped]
from chromium import browser
from playwright.sync_api import Browser, ConsoleMessage, Locator, Page, expect

from flexlog import Client, NewRecord
from nodes import Node, cluster, free_address, serve, up

__all__ = ["browser"]

MARKUP = "<img src=x onerror=alert(1)>\"'&amp;</a><script>alert(2)</script>"
TAG = '<b onclick="alert(3)">&#'
PATIENCE_MS = 60_000

expect.set_options(timeout=PATIENCE_MS)


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """A tab in which no script fails, no dialog opens, and nothing breaks the policy or asks another host."""
    faults: list[str] = []

    def on_console(message: ConsoleMessage) -> None:
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            faults.append(message.text)

    with browser.new_context(viewport={"width": 1440, "height": 900}, timezone_id="Asia/Kolkata") as context:
        page = context.new_page()
        page.set_default_timeout(PATIENCE_MS)
        page.on("console", on_console)
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("dialog", lambda dialog: faults.append(dialog.message))
        page.on("request", lambda it: None if "://127.0.0.1:" in it.url else faults.append(it.url))
        yield page
    assert not faults


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with up(tmp_path_factory.mktemp("node"), shards=2) as node:
        yield node


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.url) as client:
        yield client


def check_looks(page: Page, name: str) -> None:
    """Wide and narrow, light and dark: nothing sticks out, and axe finds no fault, of contrast or otherwise."""
    for width in 360, 1440:
        page.set_viewport_size({"width": width, "height": 900})
        for scheme in "dark", "light":
            page.emulate_media(color_scheme=scheme)
            assert page.evaluate(STICKING_OUT) == [], f"{name} at {width}"
            if (width, scheme) in [(360, "light"), (1440, "dark")]:
                found = Axe().run(page)
                assert found.violations_count == 0, found.generate_report()
            if folder := os.environ.get("FLEXLOG_SCREENSHOTS"):
                page.screenshot(path=Path(folder, f"{name}-{width}-{scheme}.png"), full_page=True)


STICKING_OUT = """[document.documentElement, ...document.querySelectorAll(".card")]
    .filter((it) => it.scrollWidth > it.clientWidth).map((it) => it.className || it.tagName)"""


def figure(page: Page, label: str) -> Locator:
    return page.locator(f"dt:text-is('{label}') + dd")


def payloads(page: Page) -> Locator:
    return page.locator(".preview")


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def test_a_new_cluster_then_its_rates_then_its_absence(page: Page, tmp_path: Path) -> None:
    with up(tmp_path, shards=2) as node, Client(node.url) as client:
        page.goto(f"{node.url}/#/colors")
        expect(page.get_by_text("No colors yet")).to_be_visible()
        page.goto(f"{node.url}/#/colors?name=orders")
        expect(page.get_by_role("alert")).to_contain_text(re.compile("Not found.*orders"))
        orders = client.color("orders")
        orders.append("before")
        expect(payloads(page)).to_have_text(["before"])
        expect(page.get_by_role("alert")).to_be_hidden()

        node.kill()
        expect(page.get_by_role("alert")).to_contain_text("The node does not answer")
        check_looks(page, "away")
        node.start()
        orders.append("after")
        expect(payloads(page)).to_have_text(["after", "before"])
        expect(page.get_by_role("alert")).to_be_hidden()

        # These appends are over before the view is opened.
        orders.append_batch(["x"] * 500)
        page.get_by_role("link", name="Cluster").click()
        expect(page.locator(".chart", has_text="Records appended")).to_contain_text(re.compile(r"peak \d{2,}"))
        expect(page.get_by_role("status")).to_have_text("Healthy")
        expect(figure(page, "Replicas serving")).to_have_text("6 of 6")
        expect(page.get_by_role("meter")).to_have_count(6)
        check_looks(page, "up")
        node.kill()
        expect(page.get_by_role("alert")).to_contain_text("The node does not answer")
        expect(page.get_by_text("Healthy")).to_have_count(0)


def test_a_cluster_of_processes_shows_who_holds_what(page: Page, tmp_path: Path) -> None:
    with cluster(tmp_path) as nodes:
        page.goto(nodes["replica-1"].url)
        east = page.locator(".tree li li", has=page.locator("strong:text-is('east')"))
        expect(east).to_contain_text(re.compile("serving.*leads shard 1.*held by east at.*east-standby-1 stands by"))
        expect(page.get_by_role("status")).to_have_text("Healthy")
        with Client(nodes["replica-1"].url) as client:
            client.color("orders").append("tea")
        expect(page.locator(".chart", has_text="Appends")).to_contain_text(re.compile(r"peak (?!0/s)"))

        nodes["east"].kill()
        nodes["replica-5"].kill()
        expect(east).to_contain_text(re.compile("serving.*held by east-standby-1 at.*east is unreachable"))
        expect(page.get_by_role("status")).to_have_text("Needs attention")
        expect(page.locator(".shard tr", has_text="replica-5")).to_contain_text("unreachable")
        expect(figure(page, "Replicas serving")).to_have_text("5 of 6")
        check_looks(page, "cluster")

        # A shard that has lost all replicas hides neither itself nor any color.
        with Client(nodes["replica-1"].url) as client:
            for owner in "east", "west":
                client.color(f"of-{owner}").create(owner=owner)
        nodes["replica-4"].kill()
        nodes["replica-6"].kill()
        expect(figure(page, "Replicas serving")).to_have_text("3 of 6")
        page.get_by_role("link", name="Colors", exact=True).click()
        expect(page.locator("tr", has_text="of-east")).to_contain_text("0 B")
        expect(page.locator("tr", has_text="of-west")).not_to_contain_text("0 B")
        expect(page.get_by_role("alert")).to_be_hidden()


def test_nodes_come_first_and_the_tree_on_request(page: Page, tmp_path: Path) -> None:
    with serve(tmp_path, zones=["east", "east", "west"]) as nodes:
        page.goto(nodes[0].url)
        expect(page.get_by_role("status")).to_have_text("Waiting")
        expect(page.locator(".notice")).to_contain_text("flexlog cluster init")

        nodes[0].command("cluster", "init")
        expect(page.get_by_role("status")).to_have_text("Healthy")
        expect(page.get_by_role("heading", level=2).first).to_have_text("Nodes")
        rows = page.get_by_role("table", name="Nodes").locator("tbody tr")
        expect(rows).to_contain_text([re.compile(f"node-{number}up.*yes") for number in (1, 2, 3)])
        expect(page.locator("footer", has_text="Risk")).to_contain_text("east")
        expect(rows.first).to_contain_text(re.compile(r"\d [MGT]iB"))
        with Client(nodes[0].url) as client:
            busiest = page.get_by_role("table", name="Busiest colors")
            while not busiest.is_visible():
                client.color("orders").append("x" * 1000)
        expect(busiest).to_contain_text("orders")
        expect(page.get_by_text("Append latency of the slowest shard")).to_be_visible()
        expect(page.locator(".tree")).to_be_hidden()
        page.get_by_text("Sequencers and shards").click()
        expect(page.locator(".tree")).to_contain_text("leads shard 1")

        nodes[2].kill()
        expect(rows.last).to_contain_text("down")
        expect(page.get_by_text("No answer from node-3.")).to_be_visible()
        expect(page.locator(".notice", has_text="No answer from node-3.")).to_contain_text("Start it,")
        expect(page.get_by_role("status")).to_have_text("Needs attention")
        expect(page.locator(".tree")).to_be_visible()
        check_looks(page, "nodes")


def test_colors_are_paged_and_filtered(page: Page, node: Node, client: Client) -> None:
    names = ["user", *(f"user/{index:02}" for index in range(60))]
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda name: client.color(name).append("12345"), ["useq", *names, "uses"]))
    page.goto(f"{node.url}/#/colors")
    page.get_by_label("Name begins with").fill("user")
    shown = page.locator("tbody th")
    expect(shown).to_have_text(names[:50])
    cells = page.locator("tbody tr").first.locator("td")
    expect(cells.nth(0)).to_have_text("1")
    expect(cells.nth(1)).to_have_text("5 B")
    expect(cells.nth(3)).to_have_text(re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d"))
    press(page, "Next")
    expect(shown).to_have_text(names[50:])
    expect(page.get_by_role("button", name="Next")).to_be_disabled()
    check_looks(page, "colors")
    press(page, "Previous")
    expect(shown).to_have_text(names[:50])
    page.get_by_label("Name begins with").fill("user/x")
    expect(page.get_by_text("No color matches")).to_be_visible()
    page.reload()
    expect(page.get_by_label("Name begins with")).to_have_value("user/x")


def test_what_users_wrote_stays_text(page: Page, node: Node, client: Client) -> None:
    name = MARKUP + "w" * 150
    log = client.color(name)
    log.append(MARKUP, tags=[TAG])
    log.append(b"\x00\xff<i>", tags=[b"\xfe\xff"])
    log.append('{"id":12345678901234567890,"a":["\u202e, "]}')
    page.goto(f"{node.url}/#/colors?prefix=<")
    link = page.get_by_role("link", name=name)
    expect(link).to_be_visible()
    check_looks(page, "markup-colors")
    link.click()
    expect(page.get_by_role("heading", level=1)).to_have_text(name)
    expect(payloads(page)).to_contain_text(["\\u{202e}", "00 ff 3c 69 3e", MARKUP])
    for summary in page.locator("summary").all():
        summary.click()
    json = '{\n  "id": 12345678901234567890,\n  "a": [\n    "\\u{202e}, "\n  ]\n}'
    expect(page.locator("pre")).to_have_text([json, "0000 00 ff 3c 69 3e ..<i>", MARKUP])
    expect(page.locator("main :is(img, script, b, i)")).to_have_count(0)
    check_looks(page, "markup-records")
    with page.expect_download() as download:
        page.get_by_role("button", name="Save").nth(1).click()
    assert download.value.path().read_bytes() == b"\x00\xff<i>"

    page.get_by_role("link", name="0xfeff").click()
    expect(payloads(page)).to_have_text([re.compile("binary")])
    page.get_by_label("Tag").fill(TAG)
    press(page, "Show")
    expect(payloads(page)).to_have_text([MARKUP])
    page.get_by_label("Tag").fill("<i>none")
    press(page, "Show")
    expect(page.get_by_text("No records with the tag “<i>none”")).to_be_visible()
    # Even a bug in the page's own code could not turn text into markup.
    slip = "() => { try { document.body.innerHTML = '<b>' } catch (error) { return error.name } }"
    other = page.context.new_page()
    other.goto(node.url)
    assert other.evaluate(slip) == "TypeError"


def test_headers_and_labels_stay_text(page: Page, node: Node, client: Client) -> None:
    log = client.color("labeled")
    log.create(labels={"<b>": MARKUP, "long": "x" * 300})
    headers = [(MARKUP, MARKUP), ("k", None), ("k", b"\0\xff"), ("large", "v" * 500_000)]
    log.append("with headers", headers=headers, tags=[f"tag-{nth}" for nth in range(64)])
    page.goto(f"{node.url}/#/colors?name=labeled")
    expect(page.get_by_role("group", name="Labels")).to_contain_text(f"<b>={MARKUP}")
    page.locator("summary").click()
    table = page.get_by_role("table", name="Headers")
    expect(table.locator("tbody th")).to_have_text([MARKUP, "k", "k", "large"])
    expect(table.locator("td")).to_have_text([MARKUP, "null", "0x00ff", "v" * 4096 + "…"])
    expect(page.locator("main img, main script, main b")).to_have_count(0)
    check_looks(page, "headers")


def test_the_lag_of_kafka_groups_shows_as_text(page: Page, tmp_path: Path) -> None:
    def text(value: str) -> bytes:
        return struct.pack(">h", len(value)) + value.encode()

    # OffsetCommit in version 0: the offset 1 in partition 0.
    commit = struct.pack(">hhi", 8, 0, 0) + text("") + text(MARKUP) + struct.pack(">i", 1) + text("orders")
    commit += struct.pack(">iiq", 1, 0, 1) + text("")
    host, port = free_address().split(":")
    with up(tmp_path, "--kafka", f"{host}:{port}") as node, Client(node.url) as client:
        for _ in range(3):
            client.color("orders").append("tea")
        with socket.create_connection((host, int(port))) as kafka:
            kafka.sendall(struct.pack(">i", len(commit)) + commit)
            assert kafka.recv(1024).endswith(b"\0\0")
        page.goto(node.url)
        row = page.get_by_role("table", name="Consumer groups").locator("tbody tr > *")
        expect(row).to_have_text([MARKUP, "orders", "0", "1", "2"])
        check_looks(page, "kafka")


def test_records_are_followed_filtered_and_paged_within_bounds(page: Page, node: Node, client: Client) -> None:
    def newest_first(numbers: range) -> list[str]:
        return [str(number) for number in reversed(numbers)]

    log = client.color("live")
    log.create()
    page.goto(f"{node.url}/#/colors?name=live")
    expect(page.get_by_role("status")).to_have_text("Live")
    expect(page.get_by_text("No records")).to_be_visible()
    numbers = log.append_batch(NewRecord(str(index), [] if index % 1000 else ["round"]) for index in range(3000))
    expect(payloads(page)).to_have_text(newest_first(range(2900, 3000)))
    expect(page.get_by_role("status")).to_have_text("Live")
    log.append("3000")
    expect(payloads(page)).to_have_text(newest_first(range(2901, 3001)))
    expect(figure(page, "Records")).to_have_text("3,001")

    press(page, "Older")
    expect(payloads(page)).to_have_text(newest_first(range(2801, 2901)))
    press(page, "Newer")
    expect(payloads(page)).to_have_text(newest_first(range(2901, 3001)))
    page.get_by_label("Up to").fill(str(numbers[10]))
    page.route("**/records?*", lambda _: None)  # The reload comes before the answer.
    press(page, "Show")
    expect(page).to_have_url(re.compile(f"to={re.escape(str(numbers[10]))}$"))
    page.unroute("**/records?*")
    page.reload()
    expect(payloads(page)).to_have_text(newest_first(range(11)))
    expect(page.get_by_role("button", name="Older")).to_be_disabled()

    press(page, "Follow")
    page.get_by_label("Jump to").fill("2020-01-01T00:00")
    press(page, "Show")
    expect(payloads(page)).to_have_text(newest_first(range(100)))

    page.get_by_label("Tag").fill("round")
    press(page, "Show")
    press(page, "Follow")
    expect(payloads(page)).to_have_text(["2000", "1000", "0"])
    log.append_batch(["other", NewRecord("tagged", ["round"])])
    log.trim(numbers[0])
    expect(payloads(page)).to_have_text(["tagged", "2000", "1000"])


def test_a_jump_begins_at_its_time(page: Page, node: Node) -> None:
    times = [f"{minute // 60:02}:{minute % 60:02}" for minute in range(24 * 60)]
    records = [{"data": time, "time": f"2026-03-01T{time}:00+05:30"} for time in times]
    assert page.request.post(f"{node.url}/v1/colors/minutes/batch", data={"records": records}).ok
    page.goto(f"{node.url}/#/colors?name=minutes")
    for typed, first in [("12:00:01", 721), ("07:07", 427)]:
        page.get_by_label("Jump to").fill(f"2026-03-01T{typed}")
        press(page, "Show")
        expect(payloads(page)).to_have_text(times[first : first + 100][::-1])


def test_the_keyboard_reaches_a_record(page: Page, node: Node, client: Client) -> None:
    def tab_to(target: Locator) -> None:
        expect(target).to_be_visible()
        for _ in range(20):
            page.keyboard.press("Tab")
            if target.evaluate("it => it === document.activeElement"):
                return
        pytest.fail(f"Tab does not reach {target}")

    log = client.color("keys")
    log.append("pressed")
    page.goto(node.url)
    tab_to(page.get_by_role("link", name="Colors"))
    page.keyboard.press("Enter")
    tab_to(page.get_by_label("Name begins with"))
    page.keyboard.type("keys")
    expect(page.locator("tbody th")).to_have_text(["keys"])
    tab_to(page.get_by_role("link", name="keys"))
    # The focus outlasts a refresh of the table.
    log.append("again")
    expect(page.locator("tbody td").first).to_have_text("2")
    page.keyboard.press("Enter")
    tab_to(page.locator("summary").last)
    page.keyboard.press("Enter")
    expect(page.locator("pre")).to_have_text("pressed")
    expect(page.get_by_role("status")).to_have_text("Paused")


def test_a_token_is_asked_for_and_shows_what_it_may(page: Page, tmp_path: Path) -> None:
    def enter(token: str) -> None:
        page.get_by_label("Token").fill(token)
        page.keyboard.press("Enter")

    with up(tmp_path) as node:
        with Client(node.url) as client:
            client.color("shop/orders").append("lamp")
            client.color("salaries").append("secret")
        node.enable_rights()
        token = node.token("shop", "read", "shop/")
        assert page.request.get(f"{node.url}/metrics/recent").status == 401
        page.goto(node.url)
        enter("wrong")
        expect(page.get_by_role("alert")).to_contain_text("The token was not accepted")
        check_looks(page, "token")
        enter(f" {token} ")
        expect(figure(page, "Replicas serving")).to_have_text("3 of 3")
        page.get_by_role("link", name="Colors").click()
        page.reload()
        expect(page.locator("tbody th")).to_have_text(["shop/orders"])
        page.goto(f"{node.url}/#/colors?name=salaries")
        expect(page.get_by_role("alert")).to_contain_text("You have no right to see this")
        check_looks(page, "denied")
        page.goto(f"{node.url}/#/colors?name=shop/orders")
        expect(payloads(page)).to_have_text(["lamp"])

        press(page, "Forget token")
        expect(page.get_by_label("Token")).to_be_focused()
        assert page.evaluate("sessionStorage.length + localStorage.length + document.cookie.length") == 0
        enter(token)
        expect(page.get_by_role("status")).to_have_text("Live")
        node.command("token", "revoke", "--principal", "shop")
        expect(page.get_by_role("alert")).to_contain_text("The token was not accepted")
        expect(payloads(page)).to_have_count(0)
