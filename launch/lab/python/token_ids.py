"""Compares the tokens that `murmur data prepare` writes with those of the Python package `tokenizers`.

    python3 launch/lab/python/token_ids.py target/release/murmur TEXT openai-community/gpt2 google-t5/t5-small

TEXT is a file, best in many languages. The other arguments are models on the Hugging Face Hub. Needs transformers.
"""

import json
import subprocess
import sys
import tempfile
from array import array
from collections import Counter
from pathlib import Path

from tokenizers import Tokenizer
from transformers import AutoTokenizer

SEQ_LEN = 64


def compare(program, documents, name, home):
    """Returns whether both make the same sequences. Murmur shuffles them, so their order does not count."""
    published = AutoTokenizer.from_pretrained(name)
    published.save_pretrained(home / "model")
    (home / "text.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in documents))
    command = f"data prepare text.jsonl --out data --tokenizer model --held-out-permille 0 --seq-len {SEQ_LEN}"
    subprocess.run([program, *command.split()], cwd=home, check=True, stdout=subprocess.DEVNULL)
    width = json.loads((home / "data/manifest.json").read_text())["token_bytes"]
    written = array({2: "H", 4: "I"}[width], (home / "data/train-00000.bin").read_bytes())

    tokenizer = Tokenizer.from_file(str(home / "model/tokenizer.json"))
    tokenizer.encode_special_tokens = True
    encoded = tokenizer.encode_batch(documents, add_special_tokens=False)
    ids = [id for one in encoded for id in one.ids + [published.eos_token_id]]

    def sequences(ids, step):
        return Counter(tuple(ids[at : at + SEQ_LEN + 1]) for at in range(0, len(ids) - SEQ_LEN, step))

    is_equal = sequences(written, SEQ_LEN + 1) == sequences(ids, SEQ_LEN)
    print(f"{name}: {len(ids):,} ids, {'equal' if is_equal else 'DIFFERENT'}", flush=True)
    return is_equal


if __name__ == "__main__":
    text = Path(sys.argv[2]).read_text()
    documents = [text[at : at + 20_000].strip() for at in range(0, len(text), 20_000)]
    results = []
    for name in sys.argv[3:]:
        with tempfile.TemporaryDirectory() as folder:
            results.append(compare(Path(sys.argv[1]).resolve(), documents, name, Path(folder)))
    sys.exit(not all(results))
