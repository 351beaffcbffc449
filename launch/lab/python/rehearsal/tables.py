"""Reads the options and settings that a rehearsal may draw from the product's own tables: the program's help, and the
book's page of settings. A new entry takes part by itself if its table tells its values. Otherwise it needs a line here.
"""

import re
import subprocess
from pathlib import Path

# The values of each entry. An entry without values cannot be drawn.
Table = dict[str, list[str]]

SETTINGS_PAGE = Path(__file__).resolve().parents[3] / "docs/src/settings.md"

# The reasons why options are not drawn.
FIXED_OPTIONS = {
    "The story decides it.": "--private --open --wait-for --steward --no-training --set --name --validator --accept-duties",
    "The rehearsal needs its own value.": "--dir --log --bind --relay --device --threads --serve-for",
    "The hosts have no internet, and no router.": "--dht --mirror --public-address",
    "It needs another run, a copied directory or a cluster.": "--continue --accept-contested --new-key --meet",
    "It risks the work, and is only for members that are gone for good.": "--go-on-alone",
    "It decides the CPU time of evaluations.": "--eval-every --eval-file",
    "The peer would not stay until the run ends.": "--help --show --rounds",
}
# The values of options whose help has no example that suits. Clocks show noon when a story begins.
VALUES = {
    "--hours": ["always", "08:00-18:00", "22:00-07:00,09:00-17:00"],
    "--follow": ["stewards", "none"],
    "--payout-address": ["0x" + "1" * 40],
    "<N>": ["4", "8"],
}
# The reasons why settings are not drawn. A name that ends with a full stop stands for a whole table.
FIXED_SETTINGS = {
    "The story decides it.": """training.lora training.lora. training.scale.slices_from verification.audit_permille
        membership.regroup_minority_factor membership.finality_rounds training.optimizer.kind
        open validators stewards steward_wait_secs barred""",
    "The rehearsal brings its own short text, and has no internet.": """name text tokenizer held_out_permille mirrors
        label accept_untrained_end""",
    "The miniature of a public run sets it.": "training.scale.slice_k training.scale.sum_k",
    "Only `plan` reads it.": "stream_block_bytes",
    "It decides the CPU time, and whether audits take samples.": "model. verification.verdict_rounds",
    "A step must be worth one point.": "training.seq_len training.batch_sequences training.micro_batch",
    "A round must take about three seconds, and survive a busy machine.": """timing. training.max_inner_steps
        training.scale.member_batches membership.round_batches membership.max_quota membership.regroup_secs""",
    "The length of the story decides it.": """training.schedule.total_tokens training.schedule.warmup_tokens
        training.schedule.decay_tokens training.schedule.shape training.end_tokens""",
    "Members come and go, so no story could repeat its model.": "seed",
    "`murmur init` chooses it for the validators' computers.": "audit_steps max_members",
    "It needs a second setting.": "training.compression.k_last training.compression.k_rounds",
    "Its other value turns audits off.": "training.optimizer.state",
    "Rounds of three seconds have no speed tests.": "verification.speed_test_secs",
    "Murmur computes it from other settings.": """training.late training.optimizer.ramp training.scale.sum_bytes
        training.optimizer.embedding_eps""",
}


def listed(name: str, reasons: dict[str, str]) -> bool:
    names = " ".join(reasons.values()).split()
    return any(name == one or one.endswith(".") and name.startswith(one) for one in names)


def options(program: Path, command: str) -> Table:
    """Returns each option of a command, with the words that it may add to the command line."""
    text = subprocess.run([program, command, "--help"], capture_output=True, text=True, check=True).stdout
    return options_in(text)


def options_in(help_text: str) -> Table:
    parts = re.split(r"^(?:  -\w, | {6})(--[\w-]+)(?:[ \[=]{1,2}(<\S+>)\]?)?", help_text, flags=re.MULTILINE)
    table = {}
    for name, value, said in zip(parts[1::3], parts[2::3], parts[3::3], strict=True):
        said = " ".join(said.split())
        choices = re.search(r"\[possible values: (.*?)\]", said)
        examples = re.findall(r"such as (\d[\w/]*)", said)
        values = VALUES.get(name) or (choices[1].split(", ") if choices else examples or VALUES.get(value, []))
        table[name] = [f"{name}={one}" for one in values] if value else [name]
    return table


def settings(page: str) -> tuple[Table, set[str]]:
    """Returns each setting with assignments of other values than its default, and the names of the amendable ones."""
    first, *sections = page.split("\n## `[")
    # The first table has whole names and no bounds.
    plain = re.findall(r"^\| `([\w.]+)`(\*?) \| (.*?) \| (.*) \|$", first, re.MULTILINE)
    rows = {name: [star, default, "", meaning] for name, star, default, meaning in plain}
    for section in sections:
        prefix = section.partition("]")[0]
        for name, *cells in re.findall(r"^\| `(\w+)`(\*?) \| (.*?) \| (.*?) \| (.*) \|$", section, re.MULTILINE):
            rows[f"{prefix}.{name}"] = cells
    names = {key.rpartition(".")[2] for key in rows}
    table = {
        key: [f"{key}={value}" for value in others(*cells[1:]) if value not in names] for key, cells in rows.items()
    }
    return table, {key for key, cells in rows.items() if cells[0]}


def others(default: str, bounds: str, meaning: str) -> list[str]:
    """Returns the opposite of a switch, the other words of a choice, or half and twice a number."""
    if switch := re.match(r"`?(true|false)\b", default):
        return ["false" if switch[1] == "true" else "true"]
    if word := re.match(r"`([\w-]+)`", default):
        return sorted(set(re.findall(r"`([\w-]+)`", meaning)) - {word[1]})
    if not (found := re.match(r"(?:usually )?(\d[\d.e-]*)", default.replace("⅓", "0.33"))):
        return []
    number = float(found[1])
    limit = re.search(r"(?:–|below |at most )([\d.]+)(?:,|$)", bounds)
    near = (number / 2, number * 2) if number else (0.5 if limit and float(limit[1]) <= 1 else 1,)
    values = [value for value in near if not limit or value < float(limit[1])]
    return [str(int(value)) if found[1].isdigit() and value >= 1 else str(value) for value in values]


def drawable(table: Table, reasons: dict[str, str]) -> Table:
    return {name: values for name, values in table.items() if values and not listed(name, reasons)}


def forgotten(table: Table, reasons: dict[str, str]) -> list[str]:
    """Returns the entries that can neither be drawn nor have a reason."""
    return [name for name, values in table.items() if not values and not listed(name, reasons)]
