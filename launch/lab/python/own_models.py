#!/usr/bin/env python3
"""Measures captured models against PyTorch.

usage: own_models.py families [NAME...]       the gradient of each family of transformers, tiny and with random weights
       own_models.py speed LAB [--pairs 5]    the time of a step, beside eager PyTorch
       own_models.py write NAME FOLDER        captures a tiny model of a family, for `murmur-lab verdicts`

Needs torch 2.13.0 and transformers. MURMUR_BINARY names the program `murmur`, and LAB is target/release/murmur-lab.

`families` gives all families the same small settings and no further help. `speed` lets both sides do the same work on random
tokens, in turns: forward, backward, clipping, and AdamW (PyTorch: fused=True). Murmur's side runs in its sandbox. A turn
counts by the median of its steps, without the first ones.
"""

import argparse
import collections
import json
import statistics
import subprocess
import sys
import tempfile
import time
import warnings
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "python"))
import murmur  # noqa: E402

WARM_UP = 3
# The models of `speed`: family, width, and sequences and their length in a step.
SPEEDS = [("llama", 64, 1, 128), ("llama", 256, 4, 256), ("gemma3_text", 256, 4, 256), ("qwen3_moe", 256, 4, 256),
          ("qwen3_5_text", 128, 4, 256)]  # fmt: skip


def settings(dim: int, experts: int) -> dict[str, Any]:
    """Returns small values for the settings of any family."""
    head = dim // 4
    groups: list[tuple[str, Any]] = [
        ("vocab_size vocab_size_per_layer_input max_position_embeddings", 256),
        ("hidden_size", dim),
        ("num_hidden_layers num_attention_heads linear_num_value_heads", 4),
        ("num_key_value_heads num_experts_per_tok linear_num_key_heads eos_token_id", 2),
        ("head_dim linear_key_head_dim linear_value_head_dim mamba_head_dim", head),
        ("intermediate_size ffn_dim intermediate_size_mlp mamba_d_ssm", 2 * dim),
        ("moe_intermediate_size shared_expert_intermediate_size moe_shared_expert_intermediate_size", dim // 2),
        ("num_experts num_local_experts n_routed_experts", experts),
        ("mamba_n_heads mamba_num_heads rotary_dim", 8),
        ("mamba_d_state mamba_chunk_size ssm_state_size chunk_size", 16),
        ("pad_token_id", 0),
        ("bos_token_id", 1),
    ]
    return {name: value for names, value in groups for name in names.split()}


def build(family: str, dim: int = 64, experts: int = 4, **more: Any) -> torch.nn.Module:
    usual = transformers.AutoConfig.for_model(family)
    known = usual.to_dict().keys() | usual.attribute_map.keys()
    given = {name: value for name, value in settings(dim, experts).items() if name in known}
    config = transformers.AutoConfig.for_model(family, **given | more)
    with torch.device("meta"):
        if transformers.AutoModelForCausalLM.from_config(config).num_parameters() > 2e7:
            raise ValueError("still too large")
    torch.manual_seed(1)
    model = transformers.AutoModelForCausalLM.from_config(config).eval()
    model(torch.zeros(1, 32, dtype=torch.long), use_cache=False)
    return model


def try_family(family: str, folder: Path) -> tuple[str, str]:
    """Returns the outcome for a family, and its details."""
    try:
        model = build(family)
    except Exception as error:
        return "the small settings do not fit", f"{type(error).__name__}: {error}"
    try:
        report = murmur.capture(model, folder, seq_len=32, micro_batch=2)
    except Exception as error:
        return "refused" if isinstance(error, murmur.Failed) else "fails", str(error).split("/transformers/")[-1]
    return "within 1e-5" if report["distance"] <= 1e-5 else "differs", f"{report['distance']:.1e}"


def families(names: list[str]) -> None:
    outcomes: collections.Counter[str] = collections.Counter()
    for family in names or MODEL_FOR_CAUSAL_LM_MAPPING_NAMES:
        with tempfile.TemporaryDirectory() as folder:
            outcome, details = try_family(family, Path(folder, "model"))
        outcomes[outcome] += 1
        print(f"{family}: {outcome}: {' '.join(details.split())[:160]}", flush=True)
    print(json.dumps(outcomes))


def torch_steps(model: torch.nn.Module, shape: tuple[int, int], steps: int) -> list[float]:
    optimizer, secs = torch.optim.AdamW(model.parameters(), fused=True), []
    for _ in range(steps):
        began, tokens = time.perf_counter(), torch.randint(256, (shape[0], shape[1] + 1))
        logits = model(tokens[:, :-1], use_cache=False).logits
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten()).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        secs.append(time.perf_counter() - began)
    return secs


def speed(lab: str, pairs: int, steps: int, threads: int) -> None:
    cpu = next(line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name"))
    print(f"{cpu.partition(': ')[2]}, {threads} threads\n")
    print("| model | tokens | Murmur, ms | PyTorch, ms | Murmur's speed (least to most) |\n|---|---|---|---|---|")
    for family, dim, batch, seq in SPEEDS:
        model, ours, theirs = build(family, dim), [], []
        with tempfile.TemporaryDirectory() as folder:
            size = murmur.capture(model, f"{folder}/model", seq_len=seq, micro_batch=batch)["parameters"]
            words = ["graph", f"{folder}/model", "--device=cpu", f"--steps={steps}", f"--threads={threads}"]
            for _ in range(pairs):
                ours.append(statistics.median(json.loads(subprocess.check_output([lab, *words]))["secs"][WARM_UP:]))
                theirs.append(statistics.median(torch_steps(model, (batch, seq), steps)[WARM_UP:]))
        ratios = [other / own for own, other in zip(ours, theirs, strict=True)]
        times = " | ".join(f"{1e3 * statistics.median(side):.0f}" for side in (ours, theirs))
        spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"| {family}, {size / 1e6:.1f}M | {batch * seq} | {times} | {spread} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["families", "speed", "write"])
    parser.add_argument("words", nargs="*")
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--experts", type=int, default=8, help="for `write`")
    args = parser.parse_args()
    warnings.simplefilter("ignore")
    transformers.logging.set_verbosity_error()
    torch.set_num_threads(args.threads)
    if args.what == "families":
        families(args.words)
    elif args.what == "speed" and len(args.words) == 1 and args.steps > WARM_UP:
        speed(args.words[0], args.pairs, args.steps, args.threads)
    elif args.what == "write" and len(args.words) == 2:
        murmur.capture(build(args.words[0], experts=args.experts), args.words[1], seq_len=128, micro_batch=8)
    else:
        parser.error(f"wrong arguments for {args.what}")


if __name__ == "__main__":
    main()
