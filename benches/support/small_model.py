"""Makes a small model for llama.cpp from the first layers of one with the architecture of Llama.

Its answers are nonsense. But it has the real tokenizer and chat template, so a server caches the
same tokens as with the whole model, for a fraction of the CPU time.
"""

import json
import struct
import urllib.request

import gguf
import numpy

FILES = ["config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors"]


def download(repository, folder):
    folder.mkdir(parents=True, exist_ok=True)
    for name in FILES:
        if not (folder / name).exists():
            url = f"https://huggingface.co/{repository}/resolve/main/{name}"
            urllib.request.urlretrieve(url, folder / "partial")
            (folder / "partial").rename(folder / name)


def tensors(path, layers):
    """Yields the names and values of the tensors in a file of bfloat16, without later layers."""
    with open(path, "rb") as file:
        (length,) = struct.unpack("<Q", file.read(8))
        index = json.loads(file.read(length))
        index.pop("__metadata__", None)
        for name, entry in index.items():
            if name.startswith("model.layers.") and int(name.split(".")[2]) >= layers:
                continue
            start, end = entry["data_offsets"]
            file.seek(8 + length + start)
            bits = numpy.frombuffer(file.read(end - start), numpy.uint16).astype(numpy.uint32)
            yield name, (bits << 16).view(numpy.float32).reshape(entry["shape"])


def add_tokenizer(writer, folder):
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    vocabulary = tokenizer["model"]["vocab"]
    tokens = sorted(vocabulary, key=vocabulary.get)
    special = {token["content"] for token in tokenizer["added_tokens"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types(
        [gguf.TokenType.CONTROL if token in special else gguf.TokenType.NORMAL for token in tokens]
    )
    gguf.SpecialVocab(folder, load_merges=True).add_to_gguf(writer)


def convert(folder, layers, path):
    config = json.loads((folder / "config.json").read_text())
    heads = {"q_proj": config["num_attention_heads"], "k_proj": config["num_key_value_heads"]}
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_block_count(layers)
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(heads["q_proj"])
    writer.add_head_count_kv(heads["k_proj"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_rope_freq_base(config["rope_theta"])
    add_tokenizer(writer, folder)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, layers)
    for name, values in tensors(folder / "model.safetensors", layers):
        if count := heads.get(name.split(".")[-2]):
            # llama.cpp expects the two halves of each rotary embedding interleaved.
            values = (
                values.reshape(count, 2, -1, values.shape[1]).swapaxes(1, 2).reshape(values.shape)
            )
        name = names.get_name(name, try_suffixes=(".weight",))
        if values.ndim == 1:
            writer.add_tensor(name, values)
        else:
            kind = gguf.GGMLQuantizationType.Q8_0
            writer.add_tensor(name, gguf.quants.quantize(values, kind), raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
