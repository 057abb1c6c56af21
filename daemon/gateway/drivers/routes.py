"""Classify the engines' HTTP routes. tests/engines fails if a real engine has a route that is missing here."""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import Final

_STORED: Final = "/v1/responses/{id} /{route}/derender"


class RouteKind(Enum):
    """How the gateway treats a route."""

    BLOCKED = auto()
    """Changes weights or stops generation, so only the gateway may call it."""
    SALTED = auto()
    """Runs the model and accepts a prefix cache key."""
    UNSALTED = auto()
    """Runs the model without a cache key. The next update must drain all requests and flush the cache."""
    PASSIVE = auto()
    """Returns no model output."""
    STORED = auto()
    """Returns an earlier request's output, whose version the gateway does not know."""


class Routes:
    """One engine's routes, given as whitespace-separated paths. `{name}` matches any text."""

    def __init__(self, *, blocked: str = "", salted: str = "", unsalted: str = "", passive: str = "") -> None:
        groups = zip(RouteKind, (blocked, salted, unsalted, passive, _STORED), strict=True)
        self._kinds = {path.rstrip("/"): kind for kind, paths in groups for path in paths.split()}
        self._patterns = [(re.sub(r"\{\w+\}", ".+", path), kind) for path, kind in self._kinds.items() if "{" in path]
        self.blocked = frozenset(blocked.split())

    def kind(self, path: str) -> RouteKind | None:
        """Return a path's class, or None if it is unknown."""
        path = path.rstrip("/")
        return self._kinds.get(path) or next((kind for each, kind in self._patterns if re.fullmatch(each, path)), None)


GENERATION: Final = "/generate /v1/completions /v1/chat/completions /v1/responses /v1/messages /invocations"
PAUSES: Final = ("/pause_generation", "/pause")
RESUMES: Final = ("/continue_generation", "/resume")
UPDATES: Final = ("/pull_weights", "/update_weights_from_disk", "/update_weights", "/load_lora_adapter")
"""The update routes of both engines. A gateway with `--update-calls wait` serves these three groups itself."""
CHECKER: Final = "/weights_checker"
"""SGLang's weights checker, which a gateway with `--update-calls wait` also serves itself."""
_COMMON_PASSIVE: Final = """
    / /docs /docs/oauth2-redirect /redoc /openapi.json /health /health_generate /ready /ping /metrics /server_info
    /v1/models /tokenize /detokenize /v1/messages/count_tokens /start_profile /stop_profile
    /checkpoint/status /is_scaling_elastic_ep
"""

VLLM: Final = Routes(
    blocked="""
        /pause /resume /abort_requests /inference/v1/abort_requests /collective_rpc /weight_checker
        /init_weight_transfer_engine /shutdown_weight_transfer_engine /start_weight_update /start_draft_weight_update
        /update_weights /finish_weight_update /update_weight_version
        /v1/load_lora_adapter /v1/unload_lora_adapter /adapters /adapters/{name}
        /sleep /wake_up /release_kv_cache_memory /checkpoint/prepare /checkpoint/restore /scale_elastic_ep
        /v1/fault_tolerance/apply /fault_tolerance/apply
    """,
    salted=f"{GENERATION} /inference/v1/generate /v1/chat/completions/batch /generative_scoring",
    unsalted="""
        /v1/embeddings /v2/embed /pooling /classify /score /v1/score /rerank /v1/rerank /v2/rerank /v1/decisions
        /v1/systemone /cohere/v2/chat /v1/audio/transcriptions /v1/audio/translations /v1/realtime
    """,
    passive=_COMMON_PASSIVE
    + """
        /version /load /readyz /is_paused /is_sleeping /weight_info /get_world_size /tokenizer_info /kv_event_sources
        /reset_prefix_cache /reset_mm_cache /reset_encoder_cache /v1/fault_tolerance/status
        /fault_tolerance/status /inference/v1/render_fingerprint /{route}/render
    """,
)

SGLANG: Final = Routes(
    blocked="""
        /pause_generation /continue_generation /begin_weight_update /end_weight_update /plugin_weight_update
        /update_weights_from_disk /update_weights_from_tensor /update_weights_from_distributed /update_weights_from_ipc
        /update_weight_version /init_weights_update_group /destroy_weights_update_group /pull_weights /weights_checker
        /init_weights_send_group_for_remote_instance /send_weights_to_remote_instance
        /load_lora_adapter /load_lora_adapter_from_tensors /unload_lora_adapter
        /release_memory_occupation /resume_memory_occupation /checkpoint/prepare /checkpoint/restore /scale_elastic_ep
        /set_internal_state /pd_role_switch /slow_down
    """,
    salted=GENERATION,
    unsalted="""
        /encode /classify /v1/classify /v1/embeddings /v2/embed /v1/score /v1/rerank /v1/decisions /v1/systemone
        /api/chat /api/generate /vertex_generate /v1/audio/transcriptions /v1/realtime
    """,
    passive=_COMMON_PASSIVE
    + """
        /liveness /model_info /get_model_info /get_server_info /v1/loads /v1/models/{name} /api/show /api/tags
        /v1/tokenize /v1/detokenize /parse_function_call /separate_reasoning /open_session /close_session
        /abort_request /flush_cache /freeze_gc /configure_logging /set_trace_level /get_weights_by_name
        /add_external_corpus /remove_external_corpus /list_external_corpora /unified-cache/external-linker
        /start_expert_distribution_record /stop_expert_distribution_record /dump_expert_distribution_record
        /hicache/storage-backend /hicache/storage-backend/clear /get_hicache_l3_cache_layout
        /remote_instance_transfer_engine_info /get_remote_instance_transfer_engine_info
    """,
)
