// The status page. All data enters the document as text nodes; the CSP rejects HTML strings.

/**
 * @typedef {{address: string, port: number}} Endpoint
 * @typedef {{accepted: number, refused: number, unanswered: number, incomplete: number}} Handshakes
 * @typedef {Endpoint & {node: ?string, way: string, state: string, packets: number,
 *                       connections?: {handshakes?: Handshakes, shared?: boolean}}} Backend
 * @typedef {Endpoint & {name: string, protocol: string, packets: number, backends: Backend[]}} Frontend
 * @typedef {{address: string, owner: ?string, owned: boolean, interface: string, route?: {everyone: boolean}}} Vip
 * @typedef {{address: string, from: string, to: string, time: number}} Failover
 * @typedef {{severity: string, code: string, evidence: string, fix: string}} Finding
 * @typedef {{host: string, instance: string, version: string, vips: Vip[], frontends: Frontend[],
 *            failovers?: Failover[], data_plane?: {kind: string}}} Status
 * @typedef {{balancer: string, address: string, protocol: string, state: string, connections: ?number,
 *            counted_on: ?string}} Server
 * @typedef {{status: Status, findings: Finding[], servers: Server[], total_vips: number,
 *            total_frontends: number}} Overview
 * @typedef {Node | string} Child
 */

const POLL_MS = 1000;
const TIMEOUT_MS = 4000;
const MAX_BACKENDS = 24;
const MAX_SERVERS = 50;
const ROW_HEIGHT = 52;

/** @type {Map<string, {packets: number, time: number, rate: number}>} */
let samples = new Map();
let selected = "";
/** Ends the pause between two polls. */
let wake = () => {};

/** @param {string} id */
const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));
const search = /** @type {HTMLInputElement} */ (byId("search"));

/** @param {string} namespace */
const factory = (namespace) =>
  /** @type {(tag: string, attributes: Record<string, unknown>, ...children: Child[]) => Element} */
  ((tag, attributes, ...children) => {
    const element = document.createElementNS(namespace, tag);
    Object.entries(attributes).forEach(([name, value]) => element.setAttribute(name, String(value)));
    element.append(...children);
    return element;
  });
const html = factory("http://www.w3.org/1999/xhtml");
const svg = factory("http://www.w3.org/2000/svg");

/**
 * Replaces only the nodes that differ, which preserves focus and selected text.
 * @param {Node} parent @param {Node[]} nodes
 */
function patch(parent, nodes) {
  [...parent.childNodes].slice(nodes.length).forEach((node) => node.remove());
  nodes.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.appendChild(node);
    else if (old.cloneNode().isEqualNode(node.cloneNode())) patch(old, [...node.childNodes]);
    else old.replaceWith(node);
  });
}

/** @param {string} id @param {string[]} columns @param {Child[][]} rows */
function table(id, columns, rows) {
  /** @param {string} tag @param {Child[]} cells */
  const row = (tag, cells) => html("tr", {}, ...cells.map((cell) => html(tag, {}, cell)));
  patch(byId(id), [row("th", rows.length ? columns : ["None"]), ...rows.map((cells) => row("td", cells))]);
}

/** @param {Endpoint} endpoint */
const label = ({ address, port }) => (address.includes(":") ? `[${address}]:${port}` : `${address}:${port}`);
/** @param {Frontend} frontend @param {Backend} [backend] */
const key = (frontend, backend) => `${label(frontend)}/${frontend.protocol}${backend ? label(backend) : ""}`;
/** @param {Frontend} frontend @param {Backend} [backend] */
const rate = (frontend, backend) => (samples.get(key(frontend, backend)) || { rate: 0 }).rate;
/**
 * A line may break in a long address, but not in its port.
 * @param {Frontend} frontend
 */
function address(frontend) {
  const [text, port] = [key(frontend), `:${frontend.port}/${frontend.protocol}`];
  return html("span", {}, text.slice(0, -port.length), html("span", { class: "whole" }, port));
}
const compact = new Intl.NumberFormat("en", { notation: "compact" }).format;
/** @param {Status} status */
const countsPackets = (status) => !status.data_plane || status.data_plane.kind === "programs";
/** @param {Vip} vip */
const owner = (vip) => (vip.route && vip.route.everyone ? "all hosts" : vip.owner || "unknown");

/** @param {Frontend[]} frontends */
function sample(frontends) {
  const [previous, time] = [samples, performance.now()];
  samples = new Map();
  for (const frontend of frontends) {
    for (const backend of [undefined, ...frontend.backends]) {
      const { packets } = backend || frontend;
      const old = previous.get(key(frontend, backend));
      const rate = old ? (Math.max(0, packets - old.packets) * 1000) / (time - old.time) : 0;
      samples.set(key(frontend, backend), { packets, time, rate });
    }
  }
}

/**
 * Draws three columns: the VIP, the hosts, and their backends.
 * @param {Frontend} frontend @param {Status} status
 */
function diagram(frontend, status) {
  const columns = [{ x: 1, width: 150 }, { x: 195, width: 120 }, { x: 359, width: 160 }];
  /** @param {number} row */
  const middle = (row) => (row + 0.5) * ROW_HEIGHT;
  /** @param {number} column @param {number} row @param {string} style @param {string[]} lines */
  const box = (column, row, style, lines) => {
    const { x, width } = columns[column];
    const room = Math.floor(width / 7);
    const texts = lines.map((line, index) =>
      svg("text", { x: x + width / 2, y: middle(row) - 3 + 15 * index }, line.length > room ? `…${line.slice(1 - room)}` : line));
    const frame = svg("rect", { x, y: middle(row) - 20, width, height: 40 });
    return svg("g", { class: style }, svg("title", {}, lines.join("\n")), frame, ...texts);
  };
  /** @param {number} column @param {number} from @param {number} to @param {boolean} isBusy */
  const edge = (column, from, to, isBusy) => {
    const [left, right] = [columns[column].x + columns[column].width, columns[column + 1].x];
    const d = `M${left} ${middle(from)}C${right} ${middle(from)} ${left} ${middle(to)} ${right} ${middle(to)}`;
    return svg("path", { d, class: isBusy ? "busy" : "" });
  };

  const backends = frontend.backends.slice(0, MAX_BACKENDS);
  const centre = Math.max(0, backends.length - 1) / 2;
  const vip = status.vips.find((it) => it.address === frontend.address);
  const nodes = [box(0, centre, "note", [label(frontend), vip ? `owner: ${owner(vip)}` : "host address"])];
  let row = 0;
  for (const host of new Set(backends.map((it) => it.node))) {
    const own = backends.filter((it) => it.node === host);
    const hostRow = row + (own.length - 1) / 2;
    nodes.push(edge(0, centre, hostRow, own.some((it) => rate(frontend, it) > 0)));
    nodes.push(box(1, hostRow, "note", [host || "no agent", `path: ${own[0].way}`]));
    for (const backend of own) {
      const [isReady, packets] = [backend.state === "ready", rate(frontend, backend)];
      nodes.push(edge(1, hostRow, row, packets > 0));
      const shared = backend.connections && backend.connections.shared ? ", shared" : "";
      const detail = isReady && countsPackets(status) ? `${compact(packets)} packets/s${shared}` : backend.state;
      nodes.push(box(2, row++, isReady ? "ok" : "error", [label(backend), detail]));
    }
  }
  byId("diagram").setAttribute("viewBox", `0 0 520 ${Math.max(1, row) * ROW_HEIGHT}`);
  return nodes;
}

/** @param {Server} server */
function serverRow({ balancer, address, protocol, state, connections, counted_on }) {
  const style = state === "down" ? "error" : state === "up" || state === "standby" ? "ok" : "warning";
  const uncounted = counted_on ? `see ${counted_on}` : "needs eBPF";
  const open = connections === null ? uncounted : compact(connections);
  return [balancer, `${address}/${protocol}`, html("span", { class: style }, state), open];
}

/** @param {Overview} overview */
function render({ status, findings, servers, total_vips, total_frontends }) {
  /** @param {number} shown @param {number} total */
  const count = (shown, total) => (shown < total ? `${shown} of ${total}` : `${shown}`);
  document.title = `kube-vip on ${status.host}`;
  byId("agent").textContent = `${status.host} · instance ${status.instance} · version ${status.version}`;

  const problems = findings.map((it) =>
    html("li", {}, html("b", { class: it.severity }, it.severity), `${it.evidence} [${it.code}]`,
      html("code", {}, it.fix)));
  patch(byId("problems"), problems.length ? problems : [html("li", { class: "ok" }, "The agent reports no problems.")]);

  byId("vip-count").textContent = count(status.vips.length, total_vips);
  table("vips", ["Address", "Owner", "Interface"], status.vips.map((vip) =>
    [vip.address, vip.owned ? html("b", { class: "ok" }, `${owner(vip)} (here)`) : owner(vip), vip.interface]));

  const current = status.frontends.find((it) => key(it) === selected) || status.frontends[0];
  byId("port-count").textContent = count(status.frontends.length, total_frontends);
  table("ports", ["Name", "Address", "Ready", "Packets/s"], status.frontends.map((it) => {
    const ready = it.backends.filter((backend) => backend.state === "ready").length;
    const style = ready === 0 ? "error" : ready < it.backends.length ? "warning" : "ok";
    const name = html("button", { value: key(it), "aria-pressed": it === current }, it.name);
    const packets = countsPackets(status) ? compact(rate(it)) : "needs eBPF";
    return [name, address(it), html("span", { class: style }, `${ready}/${it.backends.length}`), packets];
  }));

  const wanted = search.value.trim().toLowerCase();
  const matching = servers.filter((it) => `${it.balancer} ${it.address}`.toLowerCase().includes(wanted));
  const shown = matching.slice(0, MAX_SERVERS);
  byId("server-section").hidden = servers.length === 0;
  byId("server-count").textContent = count(shown.length, servers.length);
  table("servers", ["Balancer", "Server", "State", "Open"], shown.map(serverRow));

  const total = current ? current.backends.length : 0;
  byId("selected").textContent = current
    ? `${current.name} through ${status.host}, backends: ${count(Math.min(total, MAX_BACKENDS), total)}`
    : "no port";
  patch(byId("diagram"), current ? diagram(current, status) : []);

  const counted = (current ? current.backends : []).flatMap((backend) => {
    const { handshakes, shared } = backend.connections || {};
    if (!handshakes) return [];
    const counts = [handshakes.accepted, handshakes.refused, handshakes.unanswered, handshakes.incomplete];
    return [[label(backend) + (shared ? " (shared)" : ""), ...counts.map((it) => compact(it))]];
  });
  byId("delivered").textContent = current ? `${current.name}, delivered by ${status.host}` : "no port";
  table("handshakes", ["Backend", "Accepted", "Refused", "Unanswered", "Incomplete"], counted.slice(0, MAX_BACKENDS));

  table("failovers", ["Time", "VIP", "Owner"], (status.failovers || []).map((it) =>
    [new Date(it.time * 1000).toLocaleString(), it.address, `${it.from} → ${it.to}`]));
}

async function refresh() {
  const request = new AbortController();
  const timer = setTimeout(() => request.abort(), TIMEOUT_MS);
  try {
    const response = await fetch(`/ui/state?q=${encodeURIComponent(search.value)}`, { signal: request.signal });
    if (!response.ok) throw new Error(await response.text());
    const overview = /** @type {Overview} */ (await response.json());
    sample(overview.status.frontends);
    render(overview);
    byId("offline").textContent = "";
  } catch (error) {
    byId("offline").textContent = `The agent does not answer, so this view is out of date (${error}).`;
  } finally {
    clearTimeout(timer);
  }
}

async function poll() {
  for (;;) {
    const pause = new Promise((resolve) => {
      wake = () => resolve(undefined);
      setTimeout(resolve, POLL_MS);
    });
    if (!document.hidden) await refresh();
    await pause;
  }
}

search.addEventListener("input", () => wake());
byId("ports").addEventListener("click", ({ target }) => {
  if (target instanceof HTMLButtonElement) selected = target.value;
  wake();
});
poll();
