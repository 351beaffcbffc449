"""Two peers continue all parameters of a published model on conversations. Then transformers lets the result answer.

    python3 launch/lab/python/chat.py target/release/murmur SmolLM2-135M-Instruct.Q4_1.gguf

The model is a GGUF file or a Hugging Face folder. Needs what lora.py needs. Fails unless the answer ends by itself.
"""

import sys
import tempfile
from pathlib import Path

from lora import conversation, train
from transformers import AutoModelForCausalLM, AutoTokenizer

with tempfile.TemporaryDirectory() as folder:
    program, start = (Path(path).resolve() for path in sys.argv[1:])
    train(program, Path(folder), start, 'optimizer = { kind = "adamw", lr = 3e-5 }')
    tokenizer = AutoTokenizer.from_pretrained(f"{folder}/merged")
    prompt = tokenizer.apply_chat_template(conversation(20, 3)[:1], add_generation_prompt=True, return_dict=True, return_tensors="pt")
    written = AutoModelForCausalLM.from_pretrained(f"{folder}/merged").generate(**prompt, max_new_tokens=60, do_sample=False)
    answer = written[0, prompt.input_ids.shape[1] :]
    print(f"answer: {tokenizer.decode(answer)!r}")
    assert answer[-1] == tokenizer.eos_token_id
