"""Contract engines whose /server_info is an excerpt of a real engine's, started with its defaults on a tiny model."""

import json
from pathlib import Path

from aiohttp import web
from daemon.gateway.drivers.contract_sglang import ContractSglang
from daemon.gateway.drivers.contract_vllm import ContractVllm


def recorded(release):
    return json.loads((Path(__file__).parents[3] / "golden" / "engines" / f"{release}.json").read_text())


class Recorded:
    processed = False
    """Whether its logprobs include the temperature."""
    info_status = 200

    async def server_info(self, _request):
        return web.json_response(self.info() if self.info_status == 200 else {}, status=self.info_status)


class RecordedVllm(Recorded, ContractVllm):
    flag = "--logprobs-mode processed_logprobs"

    def info(self):
        info = recorded("vllm-0.36.0")
        info["vllm_config"]["model_config"] |= {"logprobs_mode": "processed_logprobs"} if self.processed else {}
        return info


class RecordedSglang(Recorded, ContractSglang):
    flag = "SGLANG_RETURN_ORIGINAL_LOGPROB=0"

    def info(self):
        info = recorded("sglang-1.0.1")
        info["internal_states"][0]["env_vars"] |= {} if self.processed else {"SGLANG_RETURN_ORIGINAL_LOGPROB": "true"}
        return info
