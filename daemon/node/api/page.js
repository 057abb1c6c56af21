// Poll the local API and draw the status page. Text from the API only ever enters the page as text nodes.
"use strict";
const POLL_MS = 1000;
const FIRST_ROWS = 12;
const NONE = "–";
const STAGES = { publish: "Publish", download: "Download", rebuild: "Rebuild", load: "Engine load" };
const EVENTS = {
  announced: "Announced", first_byte: "First byte", complete: "Complete",
  rebuilt: "Rebuilt", committed: "Committed", verified: "Verified",
};
const at = id => document.getElementById(id);
const view = { hosts: [], allRows: false, patch: null, groupsOf: "", request: 0 };

// -- formatting ---------------------------------------------------------------------------------------------

function bytes(size) {
  const power = Math.min(Math.floor(Math.log2(Math.max(size, 1)) / 10), 4);
  return `${(size / 1024 ** power).toFixed(power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

function duration(seconds) {
  if (seconds == null) return NONE;
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 120) return `${seconds.toFixed(1)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

const version = number => (number == null ? NONE : `v${number}`);
const plural = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

function groupBy(items, key) {
  const groups = new Map(items.map(item => [key(item), []]));
  for (const item of items) groups.get(key(item)).push(item);
  return [...groups];
}

// -- elements -----------------------------------------------------------------------------------------------

function make(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

// Change only what differs, so that focus and selected text survive a poll.
function show(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (old.isEqualNode(child)) return;
    else if (old.nodeName !== child.nodeName || !old.attributes) old.replaceWith(child);
    else {
      for (const name of old.getAttributeNames()) if (!child.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of child.attributes) old.setAttribute(name, value);
      show(old, [...child.childNodes]);
    }
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

const showText = (id, text) => show(at(id), text ? [new Text(text)] : []);
const span = (tone, text) => make("span", { class: tone }, text);
const tile = tone => make("i", { class: `tile ${tone}` });
const segment = (start, width, kind = "") => make("i", { class: kind, style: `left:${100 * start}%;width:${100 * width}%` });
const fact = (name, value, tone = "", note = "") =>
  make("div", {}, make("dt", {}, name), make("dd", { class: tone }, value, make("small", {}, note)));

// A column name that starts with "#" holds numbers.
function showTable(id, columns, rows) {
  const names = columns.map(name => name.replace("#", ""));
  const kinds = columns.map(name => (name.startsWith("#") ? "number" : ""));
  const cell = (value, i) => make("td", { class: kinds[i] + (value === NONE ? " none" : ""), "data-label": names[i] }, value);
  show(at(id), [
    make("thead", {}, make("tr", {}, ...names.map((name, i) => make("th", { scope: "col", class: kinds[i] }, name)))),
    make("tbody", {}, ...rows.map(row => make("tr", {}, ...row.map(cell)))),
  ]);
}

// -- the fleet ----------------------------------------------------------------------------------------------

// Add a host's state. `behind` counts versions at its slowest engine, or in its files if it has no gateway.
function assess(host) {
  const engine = host.gateways.length > 0;
  const behind = Math.max(...[host, ...host.gateways].map(each => each.held_at == null ? each.lag ?? Infinity : 0));
  const has = engine ? host.serving : host.committed;
  const group = has == null ? "no version" : `${engine ? "serving" : "committed"} v${has}`;
  const result = (rank, tone, state, label = group) => ({ ...host, engine, behind, rank, tone, state, group: label });
  if (!host.online) return result(5, "soft", "offline", "offline");
  if (host.dropped && host.held_at == null) return result(2, "soft", host.problem || "format dropped", "of a dropped format");
  if (host.problem) return result(0, "bad", host.problem, "with a problem");
  if (host.source === "pending") return result(2, "soft", "no report yet", "no report yet");
  if (host.held_at != null) {
    const held = `held at ${host.held_at}`, moving = host.gateways.some(each => each.serving !== each.held_at);
    return result(2, "soft", moving ? `${held}, loading` : held, held);
  }
  if (behind === Infinity) return result(1, "wait", "no version yet");
  if (behind) return result(1, behind > 1 ? "bad" : "wait", `${behind} behind, ${host.lag ? "fetching" : "loading"}`);
  if (host.warning) return result(2, "wait", host.warning, `${group}, with a warning`);
  if (engine || host.role === "worker") return result(4, "good", "current");
  return result(3, "good", host.source === "record" ? "committed, engine unknown" : "committed, no gateway");
}

function survivor(title, number, note) {
  return number === null ? fact(title, "nothing", "bad", note) : fact(title, version(number), "", note);
}

function showSummary(fleet, status, hosts) {
  const online = hosts.filter(host => host.online && !host.dropped);
  const engines = online.filter(host => host.role !== "worker" && host.held_at == null);
  const lagging = online.filter(host => host.rank <= 1), problems = online.filter(host => host.problem).length;
  const share = (name, all, test, note) => {
    const count = all.filter(test).length;
    return fact(name, `${count} of ${all.length}`, count && count === all.length ? "good" : "wait", note);
  };
  const age = status.current?.committed_at && `${duration(Math.max(Date.now() / 1000 - status.current.committed_at, 0))} ago`;
  show(at("now"), [
    fact("Latest version", version(fleet.latest), "", status.lag ? "" : [status.current?.label, age].filter(Boolean).join(", ")),
    engines.some(host => host.engine)
      ? share("Hosts serving it", engines, host => host.engine && !host.behind, "loaded in the engine")
      : fact("Hosts serving it", NONE, "soft", "no gateway reports"),
    share("Committed on hosts", online, host => host.lag === 0, "need no further download"),
    fact("Lagging", lagging.length, problems ? "bad" : lagging.length ? "wait" : "", problems ? `${problems} with a problem` : ""),
    ...(fleet.formats ?? []).map(each => fact(`Format ${each.name || NONE}`, version(each.version),
      each.dropped ? "soft" : each.version < fleet.latest ? "wait" : "",
      plural(hosts.filter(host => host.online && host.role !== "worker" && host.format === each.name).length, "host")
      + (each.dropped ? ", dropped" : ""))),
    fact("Offline", hosts.filter(host => !host.online).length, "", "stopped or unreachable"),
    ...(status.durability ? [
      survivor("Survives one loss", status.durability.after_one_loss, "of any one machine"),
      survivor("Survives without hosts", status.durability.after_hosts_lost, "on the head or in the mirror"),
    ] : []),
  ]);
  document.title = `${fleet.stream} ${version(fleet.latest)} · patchswarm`;
}

function showSites(hosts) {
  const newestFirst = [...hosts].sort((a, b) => b.online - a.online || a.behind - b.behind);
  show(at("legend"), groupBy(newestFirst, host => host.group).map(([group, members]) =>
    make("span", {}, tile(members[0].tone), make("b", {}, members.length), ` ${group}`)));
  if (!hosts.length) showText("legend", "No rollout host follows this stream. Add one with patchswarm invite.");
  const link = host => make("a", { title: `${host.name}: ${host.group}`, "data-node": host.node.slice(0, 10) }, tile(host.tone),
    ...(hosts.length <= FIRST_ROWS ? [span("", `${host.name} ${version(host.engine ? host.serving : host.committed)}`)] : []));
  show(at("sites"), groupBy(hosts, host => host.site).map(([site, members]) => {
    const online = members.filter(host => host.online);
    return make("div", { class: "site" }, span("", site || "no site"), make("div", { class: "tiles" }, ...members.map(link)),
      span("soft", `${online.filter(host => host.tone === "good").length} of ${online.length} current`));
  }));
}

function showStages(fleet) {
  const stages = Object.entries(STAGES).flatMap(([key, name]) => {
    const hosts = fleet.hosts.filter(host => host.online && host.lag === 0 && key in host.seconds);
    const times = hosts.sort((a, b) => a.seconds[key] - b.seconds[key]).map(host => host.seconds[key]);
    const median = (times[(times.length - 1) >> 1] + times[times.length >> 1]) / 2;
    return hosts.length ? [{ name, hosts, median, slowest: times.at(-1) }] : [];
  });
  if (!stages.length) return showText("stages", "No host has timed the latest version yet.");
  let total = 0;
  for (const stage of stages) [stage.start, total] = [total, total + stage.median];
  const scale = Math.max(0.001, ...stages.map(stage => stage.start + stage.slowest));
  show(at("stages"), [
    make("p", {}, `${version(fleet.latest)} took about `, make("b", {}, duration(total)), " on a median host."),
    ...stages.flatMap(({ name, hosts, start, median, slowest }) => [
      make("div", { class: "stage" }, name, make("b", {}, duration(median)),
        span("soft", `${hosts.length > 1 ? `slowest ${duration(slowest)} ` : ""}on ${hosts.at(-1).name}`)),
      make("div", { class: "track" }, segment(start / scale, slowest / scale, "light"), segment(start / scale, median / scale)),
    ]),
  ]);
}

function showHosts() {
  const words = at("filter").value.toLowerCase().split(" ");
  const text = host => [host.name, host.node.slice(0, 10), host.site, host.state, host.group, host.release, host.format].join(" ").toLowerCase();
  const found = view.hosts.filter(host => words.every(word => text(host).includes(word)));
  found.sort((a, b) => a.rank - b.rank || b.behind - a.behind);
  const named = view.hosts.some(host => host.format) ? ["Format"] : [];
  const columns = ["Host", "Site", ...named, "State", "#Serving", "#Committed", "#Download", "#Rebuild", "#Load", "#Last seen", "#Release", "Gateway"];
  showTable("fleet", columns, (view.allRows ? found : found.slice(0, FIRST_ROWS)).map(host => [
    make("span", { title: `node ${host.node.slice(0, 10)}` }, host.name), host.site || NONE,
    ...named.map(() => host.format || NONE), span(host.tone, host.state),
    version(host.serving), version(host.committed), ...["download", "rebuild", "load"].map(key => duration(host.seconds[key])),
    host.last_contact_s < 1 ? "now" : `${duration(host.last_contact_s)} ago`, host.release ?? NONE,
    host.gateways.map(each => each.url + (each.method && ` (${each.method})`)).join("\n") || NONE,
  ]));
  at("nobody").hidden = found.length > 0 || !view.hosts.length;
  at("more").hidden = found.length <= FIRST_ROWS;
  showText("more", view.allRows ? "Show fewer" : `Show all ${found.length} hosts`);
}

// -- patches and this node ----------------------------------------------------------------------------------

async function showPatches(path, patches) {
  const smallest = groupBy(patches.filter(each => each.kind !== "base"), each => `${each.epoch}.${each.version}`)
    .map(([, all]) => all.sort((a, b) => a.size_bytes - b.size_bytes)[0]).slice(0, 40).reverse();
  const chosen = smallest.findLast(each => each.version === view.patch) ?? smallest.at(-1);
  const top = Math.log1p(Math.max(1, ...smallest.map(each => each.size_bytes)));
  const label = each => `v${each.version}: ${bytes(each.size_bytes)}` + (each.full_bytes ? ` for a ${bytes(each.full_bytes)} checkpoint` : "");
  show(at("patches"), smallest.map(each => make("button", {
    type: "button", value: each.version, title: label(each), "aria-label": label(each), "aria-pressed": each === chosen,
    style: `height:${Math.max(4, (100 * Math.log1p(each.size_bytes)) / top)}%`,
  })));
  showText("patch", chosen ? label(chosen) : "No patch yet.");
  at("changes").hidden = !chosen?.here;
  // The daemon reads the whole patch for this table, so ask once, and only while the table is open.
  const source = `${path}/patches/${chosen?.version}`;
  if (!chosen?.here || !at("changes").open || view.groupsOf === source) return;
  view.groupsOf = source;
  show(at("groups"), []);
  const { groups } = await get(source).catch(error => { view.groupsOf = ""; throw error; });
  if (view.groupsOf !== source) return;
  const share = each => (100 * each.changed) / (each.elements || 1);
  showTable("groups", ["Group", "#Elements", "#Changed"], groups.sort((a, b) => share(b) - share(a)).slice(0, 50).map(each =>
    [each.group, each.elements.toLocaleString("en"), `${share(each).toFixed(3)}%`]));
}

function pace({ bytes_per_s: rate, left_s: left, stalled_s: stalled }) {
  return stalled ? `no progress for ${duration(stalled)}` : rate ? `${bytes(rate)}/s, about ${duration(left)} left` : "";
}

function showNode(node, status, fetching) {
  const { progress, last_error: error } = status;
  showText("node", `${node.site} ${node.node.slice(0, 10)}`);
  show(at("local"), [
    fact("State", status.state, { current: "good", error: "bad" }[status.state] ?? "wait",
      status.lag ? `${plural(status.lag, "version")} behind for ${duration(status.lag_s)}` : ""),
    fact("Committed", version(status.current?.version), "",
      status.current?.on_demand ? "files on demand" : status.proven ? "verified" : status.current ? "not verified yet" : ""),
    fact("Role", status.publisher ? "publisher" : "follower"),
    ...(node.fence ? [fact("Fence", node.fence.startsWith("on") ? "on" : "off")] : []),
    ...(progress ? [fact(`Progress (${progress.stage})`, `${bytes(progress.done_bytes)} of ${bytes(progress.total_bytes)}`, "", pace(progress))] : []),
    ...(error ? [fact("Last error", error.detail, "bad")] : []),
  ]);
  show(at("map"), fetching.flatMap(each => {
    const part = kind => ([first, last]) => segment(first / each.chunks, (last - first + 1) / each.chunks, kind);
    const stored = each.here.reduce((sum, [first, last]) => sum + last - first + 1, 0);
    return [
      make("small", {}, `v${each.version}: ${stored} of ${plural(each.chunks, "chunk")} stored`),
      make("div", { class: "track" }, ...each.asked.map(part("light")), ...each.here.map(part(""))),
    ];
  }));
}

function showTimelines(lives) {
  showTable("lives", ["Version", ...Object.values(EVENTS).map(name => `#${name}`)], lives.slice(0, FIRST_ROWS).map(life => {
    const start = Math.min(...Object.values(life.moments));
    const times = Object.keys(EVENTS).map(key => (key in life.moments ? duration(life.moments[key] - start) : NONE));
    return [make("span", {}, version(life.version), make("small", { title: "trace id" }, life.trace.slice(0, 10))), ...times];
  }));
}

function showPeers(peers, fleet) {
  const names = new Map(fleet.hosts.map(host => [host.node, host.name]));
  const columns = ["Peer", "Site", "#RTT", "#Connections", "#Sending", "#Last download"];
  showTable("links", columns, peers.filter(peer => peer.connected).map(peer => [
    names.get(peer.node) ?? peer.node.slice(0, 10), peer.site, peer.rtt_ms == null ? NONE : `${peer.rtt_ms.toFixed(1)} ms`,
    peer.lanes, `${bytes(peer.up_bytes_per_s)}/s`, peer.down_bytes_per_s ? `${bytes(peer.down_bytes_per_s)}/s` : NONE,
  ]));
}

// -- polling ------------------------------------------------------------------------------------------------

async function get(path) {
  const given = new URLSearchParams(location.hash.slice(1)).get("token");
  if (given) {
    sessionStorage.setItem("token", given);
    history.replaceState(null, "", location.pathname);
  }
  const token = sessionStorage.getItem("token");
  const response = await fetch(path, { headers: token ? { Authorization: `Bearer ${token}` } : {}, cache: "no-store" })
    .catch(() => { throw new Error("The daemon does not answer. Retrying."); });
  if (response.status === 401) throw new Error("Open the link that 'patchswarm status-page' prints. It ends in #token=TOKEN.");
  const body = await response.json();
  if (!response.ok) throw new Error([body.detail, body.remedy].filter(Boolean).join("; "));
  return body;
}

async function draw() {
  const request = ++view.request;
  const [{ streams }, node] = await Promise.all([get("/v1/streams"), get("/v1/node")]);
  const status = streams.find(each => each.stream === sessionStorage.getItem("stream")) ?? streams[0];
  show(at("stream"), streams.map(each => make("option", {}, each.stream)));
  if (status) {
    if (at("stream").value !== status.stream) at("stream").value = status.stream;
    const path = `/v1/streams/${encodeURIComponent(status.stream)}`;
    const [fleet, { patches }, { fetching }, { lives }, { peers }] = await Promise.all([
      ...["fleet", "patches", "fetching", "lives"].map(name => get(`${path}/${name}`)),
      at("connections").open ? get("/v1/peers") : { peers: [] },
    ]);
    if (request !== view.request) return node.problems;
    for (const [, namesakes] of groupBy(fleet.hosts, host => host.name)) {
      if (new Set(namesakes.map(host => host.node)).size > 1) for (const host of namesakes) host.name += ` (${host.node.slice(0, 6)})`;
    }
    view.hosts = fleet.hosts.filter(host => host.role !== "publisher" || host.gateways.length).map(assess);
    showSummary(fleet, status, view.hosts);
    showSites(view.hosts);
    showStages(fleet);
    showHosts();
    showNode(node, status, fetching);
    showTimelines(lives);
    showPeers(peers, fleet);
    await showPatches(path, patches);
  }
  [at("main").hidden, at("empty").hidden] = [!status, Boolean(status)];
  return node.problems;
}

function showLive(live) {
  showText("live", live ? "live" : "not updating");
  at("main").classList.toggle("stale", !live);
}

async function refresh() {
  const slow = setTimeout(showLive, 10 * POLL_MS, false);
  const [live, problems] = await draw().then(found => [true, found], error => [false, [error.message]]);
  clearTimeout(slow);
  showText("problem", problems.join("\n"));
  showLive(live);
}

async function poll() {
  if (!document.hidden) await refresh();
  setTimeout(poll, POLL_MS);
}

at("stream").addEventListener("change", event => {
  sessionStorage.setItem("stream", event.target.value);
  view.patch = null;
  refresh();
});
at("patches").addEventListener("click", event => {
  view.patch = event.target.nextSibling ? Number(event.target.value) : null;  // the last bar follows new versions
  refresh();
});
at("sites").addEventListener("click", event => {
  const node = event.target.closest("a")?.dataset.node;
  if (!node) return;
  at("filter").value = node;
  at("filter").scrollIntoView({ block: "center" });
  showHosts();
});
at("more").addEventListener("click", () => {
  view.allRows = !view.allRows;
  showHosts();
});
at("filter").addEventListener("input", showHosts);
for (const id of ["changes", "connections"]) at(id).addEventListener("toggle", refresh);
poll();
