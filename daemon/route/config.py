"""Validate the endpoint's settings, and write HAProxy's configuration.

HAProxy has one counter for all kinds of retries, and runs no rules between them. So one backend only repeats a
request, and hands each attempt to the frontend `attempts`, which counts the failed runs and chooses where it goes:

    client -> endpoint -> backend patchswarm-retry -> attempts -> backend patchswarm --------> gateway
                 |                                     ^    |                                    ^
                 +------> retry buffer ----------------+    +---> backend patchswarm-direct -----+

To retry a request, HAProxy keeps a copy of its whole buffer until the response begins, however small the request is.
The buffer size is one setting for the whole process. So the endpoint runs with small buffers, and passes larger
requests through the *retry buffer*, a second process with large ones.

A first attempt goes to the backend `patchswarm`, which balances and queues. Later ones must not, because a gateway that
refuses requests is the least loaded. They go to `patchswarm-direct`, which has the same servers without limits, and
tries those that are up one after another. If only some gateways can serve a request, one attempt asks `placement`
where the next should go.

A virtual host needs its own name as Host, in every attempt. Rules run before a server is chosen, and from version 3.3
`http-send-name-header` cannot set Host. So a gateway with a host name is then reached through a *relay proxy*, which
runs in the same process and has a server of the same name:

    backend patchswarm -> listen patchswarm-relay -> gateway

If the stream has formats, an attempt may have a *pool*, which is the CRC-32 of the format whose hosts it goes to.
"""

from __future__ import annotations

import hashlib
import ipaddress
import os
import re
import resource
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ...protocol.wire.manifest import MAX_FORMATS
from ..errors import BadInputError
from ..gateway.access import (
    ATTEMPTS_HEADER,
    BOUND_HEADER,
    CLUSTER_HEADER,
    FLOOR_HEADER,
    GUEST,
    NODE_HEADER,
    PARTIAL_HEADER,
    STATUS_HEADER,
    STREAM_HEADER,
    UNREADY_HEADER,
)
from ..gateway.control.pause_state import PAUSE_HEADER
from ..gateway.errors import RAN_HEADER, WRONG_FORMAT_HEADER
from ..gateway.load import LOAD_HEADER, SLOW_FAILURE_HEADER
from ..gateway.proxy.router_stop import TAG_HEADER
from ..gateway.sessions import ROUTED_SESSION_HEADER
from ..ipc.holds import HELD_HEADER, ROUTER_HOLD_PATH
from ..ipc.router_answers import HAPROXY_PROBE, ROUTE_PROBE
from ..runtime.segments import SMALL_BYTES
from .api import PATHS
from .workers import is_host

ATTEMPTS: Final = 10
RUNS: Final = 3
"""How many attempts may end with the failure of an engine, or of a gateway, that had the request."""
BALANCES: Final = ("load", "leastconn", "roundrobin")
BALANCE_VARIABLE: Final = "proc.ps_balance"
"""The HAProxy variable with one of BALANCES. An earlier release's configuration lacks it, and cannot be steered."""
BACKEND: Final = "patchswarm"
DIRECT: Final = f"{BACKEND}-direct"
RETRYING: Final = (f"{BACKEND}-retry", f"{BACKEND}-large")
SLOTS: Final = f"{BACKEND}-slots"
"""A table of the IDs of the servers that are up, numbered from 0. Each is also found under its own ID."""
SLOTS_VARIABLE: Final = "proc.ps_slots"
REFUSED_VARIABLE: Final = "proc.ps_refused"
MOVES: Final = f"{BACKEND}-moves"
"""A table by server ID. gpt0 is how many sessions may leave the server, and gpc0 how many have asked to."""
NOBODY: Final = "no:gateway"
"""A server that answers 503, to empty the queue."""
METRICS_PATH: Final = "/patchswarm/router/metrics"
READY_PATH: Final = "/patchswarm/router/ready"
API_BACKEND: Final = f"{BACKEND}-api"
RELAY: Final = f"{BACKEND}-relay"
RELAY_VARIABLE: Final = "proc.relay"
"""The HAProxy variable with the relay proxy's address, if the configuration has that proxy."""
VARIABLES: Final = {
    STREAM_HEADER: "proc.ps_stream",
    CLUSTER_HEADER: "proc.ps_cluster",
    NODE_HEADER: "proc.ps_node",
    PAUSE_HEADER: "proc.ps_pause",
}
"""By header, the variable that holds its value in every request and health check."""
ATTEMPT_HEADER: Final = "X-Patchswarm-Attempt"
REQUEST_HEADER: Final = "X-Patchswarm-Request"
PLACE_HEADER: Final = "X-Patchswarm-Place"
"""In a request to `placement`: its attempts so far, the CRC-32 of the stream that was refused, and the ID of the server
that refused it. In the answer: a server's ID, or ANYWHERE."""
ANYWHERE: Final = 1
ENTRANCE_VARIABLE: Final = "proc.ps_entrance"
"""Holds the socket address of the frontend `attempts`, in hexadecimal."""
FLOOR_VARIABLE: Final = "proc.ps_floor"
UNEVEN_VARIABLE: Final = "proc.ps_uneven"
"""The HAProxy variable that is 1 while a gateway in the list refuses a stream that another one serves."""
HELD_VARIABLE: Final = "proc.ps_held"
"""The HAProxy variable that is 1 while a gateway is held."""
HELD_ACLS: Final = (9501, 9502)
"""The IDs of the ACLs that look for a `held_pattern` in the headers and in the body."""
PASSED: Final = "passed"
"""The value of BOUND_HEADER after a gateway has answered that the request's version has passed."""
POOLS: Final = f"{BACKEND}-pools"
"""A table with each server's pool under `ID`, and 1 under `ID:up` while it is up. Each pool has the lists `POOL:all` of
the servers that are up, and `POOL:open` of those for first attempts. `LIST` is a list's length, and `LIST:N` an ID."""
FORMATS_VARIABLE: Final = "proc.ps_formats"
"""The number of the stream's formats. An earlier release's configuration lacks it."""
NAMES_VARIABLE: Final = "proc.ps_names"
"""The variable with the names of the formats that are not dropped, each after a colon."""
READS_VARIABLE: Final = "proc.ps_reads"
"""The variable that is 1 while `placement` searches for format demands in bodies that HAProxy cannot see.

Requests of sessions are exempt.
"""
BODY_HEADER: Final = "X-Patchswarm-Body"
"""If the stream has formats, this header says whether a request's body may demand one. The response then repeats it."""
DEMANDS: Final = "demands"
DEMAND_HEADER: Final = "X-Weight-Version-Formats"
PREFER_HEADER: Final = "X-Patchswarm-Prefer-Format"
POOL_HEADER: Final = "X-Patchswarm-Pool"
"""In a request to `placement`: the pool that it would like and, after a slash, the one that has failed it last.
From `placement`: the pool for the next attempts, or ANYWHERE."""
RESCUES: Final = (3, 7)
"""The attempt counts at which a request asks `placement` whether another format would serve it better."""
FRONTEND: Final = "endpoint"
SMALL_BUFFER_BYTES: Final = 64 * 1024

_RESERVE_BYTES: Final = 4096
"""The part of a buffer that HAProxy needs for its own structures and for added headers."""
_MAX_FILES: Final = 524288
_MAX_TIMEOUT_S: Final = 20 * 86400
"""Stands for no limit. HAProxy's timers end at 24 days."""
_SERVER_HEADER: Final = "X-Patchswarm-Server"
_DEMANDERS: Final = f"{BACKEND}-demanders"
"""A table of the clients that have sent a format demand in a body within the last hour.

The key is `ADDRESS`, or `ADDRESS:missed` if a gateway has refused a demand that the router had not read. Only these
clients' large bodies are read.
"""
_CHECK_TIMEOUT_S: Final = 30
_MAX_PATTERNED: Final = 256
_BLIND: Final = 3
"""How many attempts a request makes on any gateway before a refusal of its stream sends it to `placement`."""
_MEASURE: Final = """\
    http-request set-var(req.size) req.hdrs,length
    http-request set-var(req.size) url,length,add(req.size)
    http-request set-var(req.size) req.body_len,add(req.size)"""
"""Rules that count the buffered bytes.

A request that does not fit has filled the reserve too, with or without a length.
"""
_BOUND: Final = f"""\
    # These may need what one engine has stored.
    acl stored path_beg /v1/responses/ /open_session /close_session
    acl responses path /v1/responses
    acl has_body req.body_len gt 0
    acl follows req.body -m reg '"previous_response_id"[[:space:]]*:[[:space:]]*"'
    acl has_session req.body -m reg '"session_params"[[:space:]]*:[[:space:]]*[{{]'
    http-request set-header {BOUND_HEADER} true if stored || responses {{ req.hdr(Content-Encoding) -m found }}
    http-request set-header {BOUND_HEADER} true if has_body responses follows || has_body !responses has_session
    # These may be for a held gateway. `route` sets the patterns.
    acl held req.hdr({HELD_HEADER}) -m found
    acl held req.hdrs -u {HELD_ACLS[0]} -i -m reg
    acl held_in_body req.body -u {HELD_ACLS[1]} -m reg
    http-request set-header {BOUND_HEADER} true if held || has_body held_in_body
    acl has_formats req.hdr({BODY_HEADER}) -m found
    acl may_demand req.hdr(Content-Encoding) -m found
    acl may_demand req.body -m reg '"formats"[[:space:]]*:[[:space:]]*[[]'
    http-request add-header {BODY_HEADER} {DEMANDS} if has_formats has_body may_demand"""
_POOLING: Final = f"""\
    acl in_header req.hdr({DEMAND_HEADER}) -m found
    acl in_body req.hdr({BODY_HEADER}) -m str {DEMANDS}
    http-request set-var(txn.demands) bool(true) if mixed in_header || mixed in_body
    acl demands var(txn.demands) -m found
    # A request would like the format that it prefers, or else its session's, if that can be used.
    http-request set-var(txn.own) int(0) if mixed
    http-request set-var(txn.own) var(txn.home),table_gpt0({POOLS}) if mixed
    http-request set-var(txn.liked) req.hdr({PREFER_HEADER},1),lower,crc32 if mixed
    http-request set-var(txn.wish) int(0) if mixed
    http-request set-var(txn.wish) var(txn.own) if mixed {{ var(txn.own),concat(:open),table_gpt0({POOLS}) gt 0 }}
    http-request set-var(txn.wish) var(txn.liked) if mixed {{ var(txn.liked),concat(:open),table_gpt0({POOLS}) gt 0 }}
    http-request set-var(txn.pool) var(txn.wish) if mixed
    acl allowed req.hdr({DEMAND_HEADER}),lower,crc32,sub(txn.pool) -m int eq 0
    http-request set-var(txn.pool) int(0) if mixed in_header !allowed
    http-request set-var(txn.pool) req.hdr({DEMAND_HEADER}),lower,crc32 if mixed {{ req.hdr_cnt({DEMAND_HEADER}) eq 1 }}
    # A session's first attempt leaves it to its gateway to check a demand in the body.
    acl at_home var(txn.pool),sub(txn.own) eq 0
    http-request set-var(txn.pool) int(0) if mixed in_body !at_home
    http-request set-var(txn.pool) int(0) if mixed in_body {{ var(txn.attempts) -m int gt 0 }}
    acl free var(txn.placed) -m int eq {ANYWHERE}
    http-request set-var(txn.pool) var(txn.placed) if mixed {{ var(txn.placed) -m int gt 0 }}
    # A request's last run is not left to a format in which the others have failed.
    http-request set-var(txn.pool) int(0) if mixed free || mixed !demands {{ var(txn.runs) -m int ge {RUNS - 1} }}
    acl pooled var(txn.pool),concat(:all),table_gpt0({POOLS}) gt 0
    acl may_hide var({READS_VARIABLE}) -m int gt 0
    acl may_hide req.hdr({BODY_HEADER}) -m str likely
    acl has_hidden req.hdr({BODY_HEADER}) -m str missed
    acl unseen var(txn.unread) -m found
    http-request set-var(txn.unread) bool(true) if demands !pooled || mixed METH_POST !in_header has_hidden
    http-request set-var(txn.unread) bool(true) if mixed may_hide METH_POST !in_header !pooled
    http-request set-var(txn.unread) bool(true) if mixed may_hide METH_POST !in_header !at_home"""
"""Rules that set `txn.pool`, to 0 for any format.

A request that `demands` formats and is not `pooled` needs `placement`.
"""
_PICKING: Final = f"""\
    # A stream without formats skips the remaining rules for requests.
    acl mixed var(txn.pool) -m found
    http-request del-header {REQUEST_HEADER} unless mixed
    http-request allow unless mixed
    acl pinned var(txn.place) -m int gt {ANYWHERE}
    acl has_open var(txn.pool),concat(:open),table_gpt0({POOLS}) gt 0
    http-request set-var(txn.list) var(txn.pool),concat(:all) unless pinned
    http-request set-var(txn.list) var(txn.pool),concat(:open) if !pinned !again has_open
    http-request set-var(txn.size) var(txn.list),table_gpt0({POOLS})
    acl pooled var(txn.size) -m int gt 0
    # As among all servers, each attempt takes the next one, and a failed run skips some.
    http-request set-var(txn.others) var(txn.size),sub(1) if pooled
    http-request set-var(txn.turn) int(0) if pooled
    http-request set-var(txn.turn) req.hdr({REQUEST_HEADER}),djb2(1),mod(txn.others),mul(txn.runs) if pooled again
    http-request set-var(txn.turn) var(txn.turn),add(txn.attempts) if pooled again
    http-request set-var(txn.turn) req.hdr({REQUEST_HEADER}),crc32(1),add(txn.turn),mod(txn.size) if pooled
    http-request set-var(txn.next) var(txn.turn),add(1),mod(txn.size)
    # A session is also looked up by its server's name, which a host of another format may have taken over.
    acl astray var(txn.pool),sub(txn.own) -m int lt 0
    acl astray var(txn.pool),sub(txn.own) -m int gt 0
    acl home_up var(txn.home),concat(:up),table_gpt0({POOLS}) gt 0
    http-request set-var(txn.leaves) bool(true) if astray || pooled !home_up
    http-request del-header {REQUEST_HEADER}
    http-request del-header {POOL_HEADER}
    http-request del-header {BODY_HEADER}
    stick match var(txn.list),concat(:,txn.turn) table {POOLS} if pooled
    stick match var(txn.list),concat(:,txn.next) table {POOLS} if pooled"""
_NAMING: Final = "\n".join(
    f"    http-request set-header {DEMAND_HEADER} %[{name}] if guarded {{ {name},crc32,sub(txn.pool) eq 0 }}"
    for name in (f"var({NAMES_VARIABLE}),word({number + 1},:)" for number in range(MAX_FORMATS))
)
_GUARDING: Final = f"""\
    # If its server is gone, an attempt goes to any other. A demand makes one of another format refuse it.
    acl can_repeat var(txn.attempts) -m int lt {ATTEMPTS - 1}
    acl repeated req.hdr({ATTEMPTS_HEADER}) -m found
    acl unguarded var(txn.demands) -m found
    acl unguarded req.hdr_cnt({ATTEMPT_HEADER}) eq 0
    acl unguarded date,sub(proc.ps_unguarded) lt 600
    http-request set-var(txn.guarded) bool(true) if pooled METH_POST can_repeat repeated !unguarded
    acl guarded var(txn.guarded) -m found
{_NAMING}
    # A gateway that knows no formats finds that demand invalid.
    http-response wait-for-body time 30s if guarded {{ status 400 }}
    acl blames_demand res.body -i -m sub formats
    http-response set-var(txn.misread) bool(true) if guarded {{ status 400 }} {{ res.body_len gt 0 }} blames_demand
    # One of the right format refuses it until it has loaded the stream's first version with formats.
    acl wrong_format res.hdr({WRONG_FORMAT_HEADER}) -m found
    acl in_pool srv_id,table_gpt0({POOLS}),sub(txn.pool) eq 0
    http-response set-var(proc.ps_unguarded) date if {{ var(txn.misread) -m found }} || guarded wrong_format in_pool
    http-response set-status 503 if {{ var(txn.misread) -m found }}"""
_UNREPEATED: Final = f"""\
    acl has_api nbsrv({API_BACKEND}) gt 0
    acl unseen path /v1/responses
    acl unseen req.hdr({BOUND_HEADER}) -m found
    acl unseen var({UNEVEN_VARIABLE}) -m int gt 0"""
"""Rules for a request with one attempt. The ACL `unseen` matches if HAProxy cannot tell which gateways can serve it."""
_PLACING: Final = f"""\
{_UNREPEATED}
    acl mixed var({FORMATS_VARIABLE}) -m int gt 0
    http-request set-var(txn.placed) sc_get_gpt(5,0) if mixed
    http-request set-var(txn.placed) req.hdr({POOL_HEADER}),add(0) if mixed
{_POOLING}
    http-request set-var(txn.hides) bool(true) if mixed in_body !in_header
    http-response set-header {BODY_HEADER} {DEMANDS} if {{ var(txn.hides) -m found }}
    http-request set-var(txn.place) sc_get_gpt(0,0)
    # A request does not spend its whole wait at one host if another format could serve it.
    acl last_rescue var(txn.attempts) -m int eq {RESCUES[-1]}
    http-request set-var(txn.place) int(0) if mixed last_rescue {{ sc_get_gpt(3,0) eq 0 }}
    http-request set-var(txn.stream) sc_get_gpt(1,0)
    acl repeated req.hdr({ATTEMPTS_HEADER}) -m found
    acl bound req.hdr({BOUND_HEADER}) -m found
    acl refused var(txn.stream) -m int gt 0
    acl unplaced var(txn.place) -m int eq 0
    acl pinned var(txn.place) -m int gt {ANYWHERE}
    acl asks var(txn.asks) -m found
    http-request set-var(txn.asks) bool(true) if has_api !repeated unseen {{ req.hdr({ATTEMPT_HEADER}) -m found }}
    http-request set-header {BOUND_HEADER} true if asks
    http-request set-header {BOUND_HEADER} {PASSED} if unplaced {{ sc_get_gpt(4,0) gt 0 }}
    http-request set-var(txn.asks) bool(true) if has_api unplaced bound
    # While few gateways refuse a stream, the next ones in turn serve it.
    http-request set-var(txn.asks) bool(true) if has_api unplaced refused {{ var(txn.attempts) -m int ge {_BLIND} }}
    http-request set-var(txn.may_ask) bool(true) if mixed has_api repeated {{ req.hdr({ATTEMPT_HEADER}) -m found }}
    acl may_ask var(txn.may_ask) -m found
    acl keeps_failing var(txn.attempts) -m int eq {" ".join(map(str, RESCUES))}
    http-request set-var(txn.asks) bool(true) if may_ask !pinned demands !pooled !free || may_ask !pinned keeps_failing
    http-request set-header {POOL_HEADER} %[var(txn.wish)]/%[sc_get_gpt(6,0)] if mixed asks
    http-request set-header {PLACE_HEADER} "%[var(txn.attempts)] %[var(txn.stream)] %[sc_get_gpt(2,0)]" if asks
    http-request set-header {FLOOR_HEADER} %[var({FLOOR_VARIABLE})] if refused
    # The attempts that are left share the wait for a version or for an update.
    http-request set-header {ATTEMPTS_HEADER} {ATTEMPTS - _BLIND} if refused repeated pinned
    http-request set-header {ATTEMPTS_HEADER} {ATTEMPTS - 1} if bound repeated !unplaced
    http-request set-var(txn.owned) bool(true) if pinned {{ sc_get_gpt(3,0) gt 0 }}
    acl owned var(txn.owned) -m found
    http-request del-header {BOUND_HEADER} unless asks || owned
    http-request set-header {ATTEMPT_HEADER} first if !unplaced !pinned {{ var(txn.attempts) -m int eq 1 }}
    http-request set-var(txn.slot) var(txn.place) if pinned
    # A place holds for one attempt, or while the request waits there.
    http-request sc-set-gpt(0,0) 0 if pinned
    http-request sc-set-gpt(0,0) {ANYWHERE} if asks
    http-response sc-set-gpt(0,0) 0 if asks
    http-response sc-set-gpt(0,0) res.hdr_val({PLACE_HEADER}) if asks {{ res.hdr({PLACE_HEADER}) -m found }}
    http-request sc-set-gpt(5,0) {ANYWHERE} if asks
    http-response sc-set-gpt(5,0) 0 if asks
    http-response sc-set-gpt(5,0) res.hdr({POOL_HEADER}),add(0) if asks {{ res.hdr({POOL_HEADER}) -m found }}
    http-request sc-set-gpt(6,0) var(txn.pool) if mixed !asks
    http-response sc-set-gpt(6,0) srv_id,table_gpt0({POOLS}) if mixed !asks !pooled
    # `placement` knows which formats lack a version, except for an adapter's. That gets most of the wait.
    acl excused res.hdr_cnt({UNREADY_HEADER}) eq 0
    acl excused var(txn.attempts) -m int lt {RESCUES[-1] - 1}
    http-response sc-set-gpt(6,0) 0 if mixed excused {{ res.hdr({STATUS_HEADER}) -m found }}
    http-response sc-set-gpt(3,0) res.hdr_cnt({BOUND_HEADER}) if asks
    acl at_place srv_id,sub(txn.place) eq 0
    http-response sc-set-gpt(0,0) var(txn.place) if pinned at_place {{ res.hdr({STATUS_HEADER}) -m found }}
    http-response set-status 503 if owned !at_place {{ status 400:404 }}
    acl unready res.hdr({UNREADY_HEADER}) -m found
    http-response sc-set-gpt(1,0) res.hdr({UNREADY_HEADER}),crc32 if unready !{{ res.hdr({STATUS_HEADER}) -m found }}
    http-response sc-set-gpt(2,0) srv_id if unready !{{ res.hdr({STATUS_HEADER}) -m found }}
    # A held gateway may have the version, if the patterns have missed it or the others have only just moved on.
    acl has_held var({HELD_VARIABLE}) -m int gt 0
    acl not_ready res.hdr({STATUS_HEADER}) -m str 409
    acl not_news res.hdr(Retry-After) -m found
    acl not_news sc_get_gpt(4,0) gt 0
    http-response sc-set-gpt(0,0) 0 if has_held not_ready !not_news
    http-response sc-set-gpt(4,0) 1 if has_held not_ready !not_news
    use_backend {API_BACKEND} if asks
    use_backend {DIRECT} if pinned"""
"""Rules that ask `placement` where a request should go, and keep the answer in the request's stick-table tags.

The tags are, in order: the chosen server, the stream and the server of the last refusal, whether the chosen server owns
the request's stored state, whether its version has passed on some gateway, the pool that `placement` has chosen, and
the pool in which it has failed.

If `placement` does not answer, as when `route` has stopped beside the user's HAProxy, the request goes anywhere.
"""
_RETRY: Final = f"""\
    retries {ATTEMPTS - 1}
    retry-on conn-failure empty-response junk-response 502 503
    option redispatch 1
    # The server's name tells the first attempt from later ones. Each has its own connections all the way, because
    # HAProxy passes the loss of a reused one on without a response, which would not be counted.
    http-send-name-header {ATTEMPT_HEADER}
    option http-server-close
    use-server first if TRUE
    server first {{attempts}} weight 0 pool-max-conn 0
    server again {{attempts}} pool-max-conn 0"""
_LIGHT: Final = """\
    # These generate nothing, so they do not wait in the queue.
    acl light method GET HEAD OPTIONS DELETE
    acl light path_end /tokenize /detokenize /cancel /count_tokens"""
_STICK: Final = f"    stick match var(txn.session) table {BACKEND} unless again || leaves"
_BY_LOAD: Final = f"""\
    # Only so many sessions leave an overloaded gateway, and each at most once a minute.
    http-request set-var(txn.moves) var(txn.home),table_gpt0({MOVES})
    acl may_move var(txn.moves) -m int gt 0
    http-request track-sc1 var(txn.home) table {MOVES} if may_move !{{ var(txn.session),in_table({BACKEND}-moved) }}
    http-request set-var(txn.moved) bool(true) if {{ sc_inc_gpc0(1),sub(txn.moves) le 0 }}
    acl moved var(txn.moved) -m found
    http-request track-sc2 var(txn.session) table {BACKEND}-moved if moved
    stick match var(txn.session) unless again || leaves || moved
    # A gateway that fails at once would always be the least loaded, and would empty the queue.
    http-request set-header {SLOW_FAILURE_HEADER} true if !again {{ nbsrv gt 1 }} {{ be_conn gt 1 }}"""
_KEEPALIVE: Final = """\
    # Notice a host that vanishes during a long generation.
    option srvtcpka
    srvtcpka-idle 10s
    srvtcpka-intvl 5s
    srvtcpka-cnt 3"""


def _error(status: int, kind: str, message: str) -> str:
    retryable = "true" if status in {502, 503} else "false"
    body = f'{{"error":{{"type":"{kind}","message":"{message}","code":{status},"retryable":{retryable}}}}}'
    return f"content-type application/json string '{body}'"


STOPPING: Final = "RouterStopping", "this router is stopping"
"""The type and the message of a stopping router's 503."""
_GIVEN_UP: Final = _error(
    500,
    "EngineFailedRepeatedly",
    f"the engine or its gateway failed in each of {RUNS} runs of this request, which may be the cause: "
    "see the logs of the engines, and do not send it again",
)
_ATTEMPT_RULES: Final = f"""\
    backlog 65535
    # By request: its failed runs, its attempts, and whether the last one reached nobody.
    stick-table type binary len 20 size 1m expire 20s store gpc(3),gpt(7)
    http-request track-sc0 req.hdr({REQUEST_HEADER}),sha1
    acl given_up sc_get_gpc(0,0) ge {RUNS}
    http-request return status 500 {_GIVEN_UP} hdr X-Should-Retry false if given_up
    http-request set-var(txn.runs) sc_get_gpc(0,0)
    http-request set-var(txn.attempts) sc_get_gpc(1,0)
    http-request set-var(txn.unreached) sc_clr_gpc(2,0)
    # Each attempt takes the next server. A failed run skips a random number, so that requests which shared it part.
    http-request set-var(txn.others) var({SLOTS_VARIABLE}),sub(1)
    http-request set-var(txn.slot) req.hdr({REQUEST_HEADER}),djb2(1),mod(txn.others),mul(txn.runs),add(txn.attempts)
    http-request set-var(txn.slot) req.hdr({REQUEST_HEADER}),crc32(1),add(txn.slot),mod({SLOTS_VARIABLE})
    # Gateways of earlier releases say only in the message that the engine had the request.
    http-response wait-for-body time 30s if {{ status 503 }}
    acl lost_engine res.body -m reg '"message":"the engine is not responding .(Server disc|.Errno 104)'
    # HAProxy 3.4.0 crashes if it matches an empty body.
    http-response set-var(txn.ran) bool(true) if {{ status 503 }} {{ res.body_len gt 0 }} lost_engine
    http-response set-var(txn.ran) bool(true) if {{ status 503 }} {{ res.hdr({RAN_HEADER}) -m found }}
    http-response set-var(txn.reached) bool(true)
    http-after-response set-var(txn.runs) sc_inc_gpc(0,0) if {{ status 502 }} || {{ var(txn.ran) -m found }}
    http-after-response set-var(txn.attempts) sc_inc_gpc(1,0)
    http-after-response set-var(txn.unreached) sc_inc_gpc(2,0) if {{ status 503 }} !{{ var(txn.reached) -m found }}
    http-after-response set-header X-Should-Retry false if given_up
{_PLACING}
{_LIGHT}
    acl direct req.hdr({ATTEMPT_HEADER}) -m str again
    # Only the other backend notices at once that a server is gone.
    acl usable var(txn.unreached) -m int eq 0
    acl has_slots var({SLOTS_VARIABLE}) -m int gt 0
    use_backend {DIRECT} if has_slots usable direct || has_slots usable light
    default_backend {BACKEND}"""


@dataclass(frozen=True, kw_only=True)
class RouterConfig:
    """The endpoint's settings. Raises BadInputError for one that HAProxy would refuse or misread.

    A request is retried only if connecting fails when it is larger than `retry_buffer_bytes`, or when large requests
    already fill `retry_memory_bytes`. `read_timeout_s` is the longest silence of a gateway; 0 sets no limit.
    With `control_from`, clients outside these networks can make no control calls.
    Without a `haproxy_version`, the configuration suits every supported version.
    """

    listen: tuple[str, int]
    balance: str = "load"
    session_header: str = "X-Session-Id"
    retry_buffer_bytes: int = 1024 * 1024
    ca_file: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    retry_memory_bytes: int = 1024**3
    max_connections: int = 16384
    read_timeout_s: float = 0.0
    grace_s: float = 25.0
    shutdown_delay_s: float = 0.0
    haproxy_version: tuple[int, int] | None = None
    control_from: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        host, port = self.listen
        if not ((is_host(host) or host == "*") and 0 < port < 65536):
            raise BadInputError(f"--listen: {host!r} is not a host name or an IP address", remedy="give HOST:PORT")
        if self.balance not in BALANCES:
            raise BadInputError(f"--balance: {self.balance!r} is not one of {', '.join(BALANCES)}")
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,128}", self.session_header):
            raise BadInputError(f"--session-header: {self.session_header!r} is not a header name; use X-Session-Id")
        if not 2**14 <= self.retry_buffer_bytes <= 2**27:
            raise BadInputError("--retry-buffer is out of range: give 16KiB to 128MiB")
        if self.retry_memory_bytes < 2 * self.retry_buffer_bytes:
            raise BadInputError("--retry-memory is too small for one request: give at least twice --retry-buffer")
        if not 1 <= self.max_connections <= 100_000:
            raise BadInputError("--max-connections is out of range: give 1 to 100000")
        if not 0 <= self.read_timeout_s <= _MAX_TIMEOUT_S:
            raise BadInputError("--read-timeout is out of range: give at most 20 days, or 0 for no limit")
        for network in self.control_from:
            try:
                ipaddress.ip_network(network.replace("%", "?"))  # a zone could hold any text
            except ValueError as error:
                raise BadInputError(f"--control-from: {error}", remedy="give an IP address, or 10.1.0.0/24") from None
        for path in (self.ca_file, self.tls_cert, self.tls_key):
            _quote(str(path))

    @property
    def needs_retry_buffer(self) -> bool:
        """Whether requests that the endpoint's own buffers cannot hold are to be retried."""
        return self.retry_buffer_bytes > SMALL_BUFFER_BYTES

    @property
    def needs_relay(self) -> bool:
        """Whether the relay proxy is needed, because this HAProxy may be unable to set Host to a server's name."""
        return self.haproxy_version is None or self.haproxy_version >= (3, 3)

    def connection_limit(self) -> int:
        """Return how many clients are served at once: `max_connections`, unless the limit on files allows fewer."""
        connections_per_client = 3 if self.needs_relay else 2
        return min(self.max_connections, _connection_budget() // connections_per_client)

    def _large_limit(self) -> int:
        """The most large requests held for retries. Each takes two buffers: one to receive, and one for the copy."""
        return min(self.retry_memory_bytes // (2 * self.retry_buffer_bytes), _connection_budget() // 4)

    def render(self, socket: Path, retry_buffer: Path | None = None) -> str:
        """Return haproxy.cfg, with the runtime API on `socket`.

        `retry_buffer` is the folder with the sockets of the second process. Without it, one process has the large
        buffers, and small requests count against `retry_memory_bytes` too.
        """
        size = SMALL_BUFFER_BYTES if retry_buffer else self.retry_buffer_bytes
        tls = f" ssl crt {_quote(str(self.tls_cert))}" if self.tls_cert else ""
        is_limited = size > SMALL_BUFFER_BYTES
        has_room = f" {{ be_conn({BACKEND}-retry) lt {self._large_limit():d} }}" if is_limited else ""
        # An abstract socket stays reachable if HAProxy changes its user or its root directory.
        suffix = hashlib.sha256(repr((socket, self.listen)).encode()).hexdigest()[:16]
        attempts = _address(retry_buffer / "attempts.sock") if retry_buffer else f"abns@{BACKEND}-attempts-{suffix}"
        nobody = f"abns@{BACKEND}-nobody-{suffix}"
        # HAProxy pads an abstract name to the whole length of the address.
        abstract = attempts.replace("abns@", "\0").ljust(108, "\0")
        entrance = os.fsencode(retry_buffer.absolute() / "attempts.sock" if retry_buffer else abstract)
        large_route = large_sections = ""
        if retry_buffer:
            large_route = f"""\
    acl fits_retry_buffer req.body_size le {self.retry_buffer_bytes:d}
    acl retry_buffer_has_room be_conn({BACKEND}-large) lt {self._large_limit():d}
    use_backend {BACKEND}-large if !retried fits_retry_buffer retry_buffer_has_room
"""
            large_sections = f"""
backend {BACKEND}-large
    server retry-buffer {_address(retry_buffer / "large.sock")}
"""
        name_header, settings, relay_section = "Host", [f"set-var {BALANCE_VARIABLE} str({self.balance})"], ""
        settings += [f"set-var {ENTRANCE_VARIABLE} str({entrance.hex()})", f"set-var {FORMATS_VARIABLE} int(0)"]
        if self.needs_relay:
            relay, name_header = f"abns@{RELAY}-{suffix}", _SERVER_HEADER
            settings += [f"set-var {RELAY_VARIABLE} str({relay})"]
            relay_section = f"""
listen {RELAY}
    bind {relay}
    backlog 65535
    retries 0
    option http-server-close
    http-request set-header Host %[req.fhdr({_SERVER_HEADER})]
    http-request set-timeout server {_CHECK_TIMEOUT_S}s if {{ path /health }}
    use-server %[req.fhdr(Host)] if TRUE
{_KEEPALIVE}
    http-response set-header X-Patchswarm-Gateway %si:%sp
"""
        naming = [f"http-request set-header {header} %[var({name})]" for header, name in VARIABLES.items()]
        if self.control_from:
            naming += [f"acl may_control src {ipaddress.ip_network(each)}" for each in self.control_from]
            naming += [f"http-request set-header {NODE_HEADER} {GUEST} unless may_control"]
        if self.session_header.lower() != "x-session-id":
            value = f"req.fhdr({self.session_header})"
            naming += [f"http-request set-header {ROUTED_SESSION_HEADER} %[{value},sha1,hex] if {{ {value} -m found }}"]
        rules = "\n    ".join(naming)
        checked = " ".join(f"hdr {header} %[var({name})]" for header, name in VARIABLES.items())
        common, session = self._gateway_rules(name_header), self._session_rules()
        return f"""\
{self._preamble(socket, size, *settings)}
frontend {FRONTEND}
    bind {self.listen[0]}:{self.listen[1]:d}{tls} mss {SMALL_BYTES}
    maxconn {self.connection_limit():d}
    backlog 65535
    option http-buffer-request
    option clitcpka
    clitcpka-idle 60s
    clitcpka-intvl 20s
    clitcpka-cnt 6
    acl stopping var(proc.stopping) -m found
    acl leaving var(proc.leaving) -m found
    acl retried var(txn.retried) -m found
    acl for_api path {" ".join(PATHS)} {METRICS_PATH} {READY_PATH} {ROUTER_HOLD_PATH}
    acl for_api path_beg /workers/
    http-request return status 503 {_error(503, *STOPPING)} if stopping || leaving {{ path {READY_PATH} }}
    http-after-response set-header Connection close if stopping || leaving
    # Near the limit, idle connections must not keep other clients waiting. A hook's probes keep theirs, or it could
    # not tell a full router from a frozen one. The table lists those that were kept in the last 15 s, even if they
    # have closed since, up to half of the limit. One that stops probing leaves the table, but stays open.
    stick-table type string len 64 size 64k expire 15s
    # Rules cannot see "Connection: close", so the hooks' header tells their probes from one-shot health checks.
    acl from_hook req.hdr({STREAM_HEADER}) -m str -- -
    http-request set-var(txn.port) src_port if {{ method HEAD }} {{ path {ROUTE_PROBE} }} from_hook
    http-request set-var(txn.prober) src,concat(:,txn.port) if {{ var(txn.port) -m found }}
    acl may_stay var(txn.prober),in_table({FRONTEND})
    acl may_stay table_cnt({FRONTEND}) lt {self.connection_limit() // 2}
    acl spared var(txn.spared) -m found
    http-request set-var(txn.spared) bool(true) if {{ var(txn.prober) -m found }} may_stay
    http-request track-sc0 var(txn.prober) if spared
    http-after-response set-header Connection close if !spared {{ fe_conn gt {self.connection_limit() * 9 // 10} }}
    http-request return status 200 if {{ method HEAD }} {{ pathq {HAPROXY_PROBE} }}
    http-request del-header {ATTEMPTS_HEADER}
    http-request del-header {ATTEMPT_HEADER}
    http-request del-header {PLACE_HEADER}
    http-request del-header {BOUND_HEADER}
    http-request del-header {POOL_HEADER}
    http-request del-header {BODY_HEADER}
    acl mixed var({FORMATS_VARIABLE}) -m int gt 0
    http-request set-header {BODY_HEADER} plain if mixed
{_BOUND}
    http-request set-header {FLOOR_HEADER} %[var({FLOOR_VARIABLE})]
    http-request set-header {REQUEST_HEADER} %[uuid]
    http-request set-header {TAG_HEADER} %[var(proc.tag)]
    # A gateway of 0.3.0 would return a partial result to a client that has not asked for one.
    http-request set-header {PARTIAL_HEADER} false unless {{ req.hdr({PARTIAL_HEADER}) -m found }}
    # A gateway of another stream or cluster, which may have taken over a server's address, answers 503.
    {rules}
    # A call that gets one attempt and does not wait must also go to a server that is up.
    http-request set-var(txn.slot) rand,mod({SLOTS_VARIABLE})
{_MEASURE}
    http-request set-var(txn.retried) bool(true) if !for_api {{ var(req.size) -m int le {size:d} }}{has_room}
    # Gateways then wait for a share of wait_s, and answer "version not ready" with 503. The client still sees 409.
    http-request set-header {ATTEMPTS_HEADER} {ATTEMPTS} if retried
    http-response set-status 409 if {{ res.hdr({STATUS_HEADER}) -m str 409 }}
    http-after-response set-var({REFUSED_VARIABLE}) var({REFUSED_VARIABLE},0),add(1) if METH_POST {{ status 503 }}
    # `attempts` does the rest for a request that is retried.
    http-request allow if retried
{session}
    http-request allow unless mixed
    http-request add-header {BODY_HEADER} likely if {{ src,in_table({_DEMANDERS}) }}
    http-request add-header {BODY_HEADER} missed if {{ src,concat(:missed),in_table({_DEMANDERS}) }}
{_POOLING}
    http-request set-var(txn.unnamed) bool(true) unless in_header
    acl wrong_format res.hdr({WRONG_FORMAT_HEADER}) -m found
    http-response track-sc0 src,concat(:missed) table {_DEMANDERS} if {{ var(txn.unnamed) -m found }} wrong_format
    http-response track-sc0 src table {_DEMANDERS} if mixed {{ res.hdr({BODY_HEADER}) -m found }}
    http-response del-header {BODY_HEADER} if mixed
    use_backend {API_BACKEND} if for_api {{ nbsrv({API_BACKEND}) gt 0 }}
{large_route}\
    use_backend {BACKEND}-retry if retried
{_UNREPEATED}
    use_backend {BACKEND}-once if has_api unseen
{_LIGHT}
    use_backend {DIRECT} if light {{ var({SLOTS_VARIABLE}) -m int gt 0 }}
    default_backend {BACKEND}

backend {BACKEND}-retry
{_RETRY.format(attempts=attempts)}

backend {BACKEND}-once
    retries 0
    option http-server-close
    http-request set-header {ATTEMPT_HEADER} first
    server first {attempts} pool-max-conn 0

frontend attempts
    bind {attempts}{" mode 600" if retry_buffer else ""}
{session}
{_ATTEMPT_RULES}

backend {BACKEND}
    balance {"roundrobin" if self.balance == "roundrobin" else "leastconn"}
    stick-table type binary len 20 size 256k expire 24h
    retries {ATTEMPTS - 1}
    option redispatch 1
    timeout queue 4h
{common}
{_STICK if self.balance == "roundrobin" else _BY_LOAD}
{_PICKING}
{_GUARDING}
    option httpchk
    # Without this rule, 3.3 and later would also send Host as SNI.
    http-check connect default
    http-check send meth GET uri /health?held=ok&restarting=ok ver HTTP/1.1 hdr Host %[srv_name] {checked}
    http-check expect status 200-399 on-success "load %[res.fhdr({LOAD_HEADER})]"
    server {NOBODY} {nobody} backup non-stick disabled
    # Holds requests while every tunnel is being dialed again.
    server redial 127.0.0.1:1 backup non-stick disabled

backend {DIRECT}
    balance roundrobin
    retries 0
{common}
{_STICK}
{_PICKING}
    stick match var(txn.slot) table {SLOTS}

backend {POOLS}
    stick-table type string len 32 size 1m expire 25h store server_id,gpt0

backend {_DEMANDERS}
    stick-table type string len 64 size 64k expire 1h

backend {SLOTS}
    stick-table type integer size 64k store server_id

backend {MOVES}
    stick-table type integer size 64k expire 5s store gpt0,gpc0

backend {BACKEND}-moved
    stick-table type binary len 20 size 256k expire 60s

frontend {BACKEND}-nobody
    bind {nobody}
    backlog 65535
    option http-buffer-request
    http-request return status 503 {_error(503, *STOPPING)} if {{ var(proc.stopping) -m found }}
{relay_section}
backend {API_BACKEND}
    balance roundrobin
    retries 0
{large_sections}
# Servers added at run time can only use a CA file that was loaded at start.
backend {BACKEND}-ca
    server unused unix@/dev/null disabled ssl verify required ca-file {_quote(trust(self.ca_file))}
"""

    def _session_rules(self) -> str:
        """Return the rules that find a request's session, and the ID of the server that has it."""
        session = f"req.fhdr({self.session_header})"
        return f"""\
    http-request set-var(txn.session) req.fhdr(X-SMG-Routing-Key),sha1
    http-request set-var(txn.session) {session},sha1 if {{ {session} -m found }}
    http-request set-var(txn.home) var(txn.session),table_server_id({BACKEND})"""

    def _gateway_rules(self, name_header: str) -> str:
        """Return the rules that both gateway backends share."""
        return f"""\
    option http-server-close
    acl again req.hdr({ATTEMPT_HEADER}) -m str again
    acl leaves var(txn.leaves) -m found
    # A late answer from a session's former gateway must not bring it back there.
    acl refusal status ge 500
    acl refusal res.hdr({UNREADY_HEADER}) -m found
    stick store-response var(txn.session) table {BACKEND} if !refusal !{{ srv_id,sub(txn.home) eq 0 }}
    http-response set-status 503 if {{ res.hdr({UNREADY_HEADER}) -m found }}
    # A server is named after its URL's authority, which a virtual host needs in requests and in checks.
    http-send-name-header {name_header}
{_KEEPALIVE}
    # A host could otherwise redirect the trainer's own client to a control call.
    http-response del-header Location
    http-response set-header X-Patchswarm-Gateway %si:%sp if {{ bc_dst -m found }}
    http-response set-header X-Patchswarm-Gateway %s unless {{ srv_name -m sub : }}"""

    def render_retry_buffer(self, socket: Path, folder: Path) -> str:
        """Return the second process's configuration."""
        return f"""\
{self._preamble(socket, self.retry_buffer_bytes)}
listen retry-buffer
    bind {_address(folder / "large.sock")} mode 600
    option http-buffer-request
{_MEASURE}
    acl retried var(req.size) -m int le {self.retry_buffer_bytes:d}
    http-request set-header {ATTEMPTS_HEADER} {ATTEMPTS} if retried
    http-request disable-l7-retry unless retried
{_BOUND}
{_RETRY.format(attempts=_address(folder / "attempts.sock"))}
"""

    def _preamble(self, socket: Path, request_bytes: int, *more: str) -> str:
        settings = "".join(f"    {line}\n" for line in more)
        too_slow = "the gateway was silent for longer than the --read-timeout of patchswarm route"
        return f"""\
global
    stats socket {_address(socket).replace("unix@", "", 1)} mode 600 level admin
    noreuseport
    fd-hard-limit {_MAX_FILES}
    tune.bufsize {request_bytes + _RESERVE_BYTES:d}
{settings}
defaults
    mode http
    option abortonclose
    option http-no-delay
    timeout connect 3s
    # A gateway is slow in a burst of requests. One that hangs stops registering, which takes it off the list.
    timeout check {_CHECK_TIMEOUT_S}s
    timeout client {_MAX_TIMEOUT_S}s
    timeout server {max(round((self.read_timeout_s or _MAX_TIMEOUT_S) * 1000), 1):d}ms
    timeout http-request 5m
    http-error status 502 {_error(502, "GatewayLost", "the connection to the gateway broke before it had answered")}
    http-error status 503 {_error(503, "NoGateway", "no gateway is ready: see patchswarm fleet")}
    http-error status 504 {_error(504, "RouterTimeout", too_slow)} hdr X-Should-Retry false
"""


def held_pattern(versions: Sequence[int]) -> str:
    """Return a regular expression for the constraints that may name one of these versions, or "" for none.

    It may leave versions out, which costs a request one attempt. `placement` reads the constraint itself.
    """
    names = '(exact_version"|max_version"|any_of"|version-exact|version-max|version-any-of)'
    numbers = "|".join(f"{each:d}" for each in versions[-_MAX_PATTERNED:])
    return numbers and f"{names}[[:space:]]*:([[:space:]0-9,[]*[[:space:],[])?({numbers})[^0-9]"


def trust(ca_file: Path | None) -> str:
    """Return HAProxy's name for the CAs that verify gateways."""
    return str(ca_file or "@system-ca")


def _connection_budget() -> int:
    """Return how many requests the hard limit on open files allows, at two descriptors each.

    HAProxy raises its soft limit by itself, and needs some descriptors for health checks.
    """
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    files = _MAX_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_FILES)
    return (files - min(files // 8, 4096)) // 2


def _quote(text: str) -> str:
    """Quote text for HAProxy, whose quotes work like the shell's but cannot span lines. Raises BadInputError."""
    if not text.isprintable():
        raise BadInputError(f"{text!r}: HAProxy cannot use a path with control characters", remedy="rename it")
    return shlex.quote(text)


def _address(path: Path) -> str:
    """Return a Unix socket's address for HAProxy. Raises BadInputError for a path that HAProxy cannot use.

    HAProxy splits an address at commas and expands variables in it, even within quotes.
    """
    if re.search(r"[,$]", str(path)) or len(bytes(path.absolute())) > 97:
        raise BadInputError(
            f"{str(path)!r}: HAProxy cannot use a socket path with ',' or '$', or of more than 97 bytes",
            remedy="choose another --haproxy-socket or TMPDIR",
        )
    return _quote(f"unix@{path.absolute()}")
