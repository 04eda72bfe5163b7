"""Tiny models of every text module and model class of sentence-transformers, saved by it."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np
import sentence_transformers as st
import tokenizers
import torch
import transformers
from onnx_cases import SIZES, WORDS
from sentence_transformers.base.modules import Dense, Normalize, Router, Transformer
from sentence_transformers.cross_encoder.modules import LogitScore
from sentence_transformers.multi_vector_encoder import modules as multi_vector
from sentence_transformers.sentence_transformer import modules as dense
from sentence_transformers.sentence_transformer.modules.tokenizer import WhitespaceTokenizer
from sentence_transformers.sparse_encoder import modules as sparse

if TYPE_CHECKING:
    from pathlib import Path

WIDTH = SIZES["hidden_size"]
TOKENS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", ",", ".", ":", *WORDS]
PROMPTS = {"query": "w1 w2 : ", "document": "w3 : ", "topic": "w4 w5 w6 : "}
CHAT_TEMPLATE = "{% for m in messages %}[CLS] w7 {{ m.content }} [SEP] {% endfor %}w8 w9"
PAIR_TEMPLATE = "{% for m in messages %}{{ m.role }} : {{ m.content }} . {% endfor %}w8 w9"
POOLING_MODES = ("cls", "max", "mean", "mean_sqrt_len_tokens", "weightedmean", "lasttoken")


def save_backbone(directory: Path, class_name: str, template: str = "", **settings: Any) -> str:
    """Save a one-layer model with a case-sensitive tokenizer."""
    torch.manual_seed(0)
    model_class = getattr(transformers, class_name)
    sizes = SIZES | {"max_position_embeddings": 64}
    if class_name.startswith("Qwen3"):
        sizes |= {"num_key_value_heads": 2, "head_dim": 16, "tie_word_embeddings": True}
    elif class_name.startswith("T5"):
        sizes = {"d_model": WIDTH, "d_kv": 16, "d_ff": 64, "num_layers": 1, "num_heads": 2}
    config = model_class.config_class(vocab_size=len(TOKENS), pad_token_id=0, **sizes, **settings)
    model_class(config).save_pretrained(directory)
    vocab = {token: index for index, token in enumerate(TOKENS)}
    tokenizer = transformers.BertTokenizer(vocab=vocab, do_lower_case=False, model_max_length=48)
    if not class_name.startswith("Bert"):
        tokenizer = transformers.PreTrainedTokenizerFast(
            tokenizer_object=tokenizer.backend_tokenizer,
            model_max_length=48,
            **tokenizer.special_tokens_map,
        )
    tokenizer.chat_template = template or None
    tokenizer.save_pretrained(directory)
    return str(directory)


class Cases:
    """Each public method builds a model. `directory` receives its backbone."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def _encoder(self, class_name: str = "BertModel", template: str = "", **options: Any) -> Any:
        settings = options.pop("settings", {})
        return Transformer(
            save_backbone(self._directory, class_name, template, **settings), **options
        )

    def _masked_lm(self) -> Any:
        return self._encoder("BertForMaskedLM", transformer_task="fill-mask")

    def _colbert(self, *last: Any, **options: Any) -> list[Any]:
        return [
            self._encoder(**options),
            Dense(WIDTH, 16, False, None, module_input_name="token_embeddings"),
            multi_vector.MultiVectorMask([",", "."]),
            Normalize("token_embeddings"),
            *last,
        ]

    def _word_embeddings(self) -> Any:
        weights = np.random.default_rng(0).normal(size=(len(WORDS), WIDTH)).astype("float32")
        return dense.WordEmbeddings(WhitespaceTokenizer(WORDS, stop_words=[]), weights)

    def matryoshka(self) -> Any:
        modules = [
            self._encoder(max_seq_length=20, do_lower_case=True),
            dense.Pooling(WIDTH, "mean", include_prompt=False),
            Dense(WIDTH, 24, use_residual=True),
            dense.LayerNorm(24),
            dense.Dropout(),
            Normalize(),
        ]
        return st.SentenceTransformer(
            modules=modules, prompts=PROMPTS, default_prompt_name="topic", truncate_dim=16
        )

    def all_poolings(self) -> Any:
        return st.SentenceTransformer(
            modules=[self._encoder(), dense.Pooling(WIDTH, POOLING_MODES)]
        )

    def layers_and_words(self) -> Any:
        modules = [
            self._encoder(settings={"output_hidden_states": True}),
            dense.WeightedLayerPooling(WIDTH, 1, 0, torch.nn.Parameter(torch.tensor([1.0, 2.0]))),
            dense.CNN(WIDTH, 8, [1, 3]),
            dense.WordWeights(TOKENS, {"w1": 3.0, "w2": 0.1}),
            dense.Pooling(16),
        ]
        return st.SentenceTransformer(modules=modules)

    def routed_heads(self) -> Any:
        router = Router.for_query_document([Dense(WIDTH, 8)], [Dense(WIDTH, 8), Normalize()])
        return st.SentenceTransformer(modules=[self._encoder(), dense.Pooling(WIDTH), router])

    def decoder(self) -> Any:
        modules = [self._encoder("Qwen3Model", CHAT_TEMPLATE), dense.Pooling(WIDTH, "lasttoken")]
        return st.SentenceTransformer(modules=[*modules, Dense(WIDTH, 8)], prompts=PROMPTS)

    def unused_head(self) -> Any:
        """As in Qwen3-Embedding; `save_case` makes the config name a language model."""
        modules = [self._encoder("Qwen3Model"), dense.Pooling(WIDTH, "max")]
        return st.SentenceTransformer(modules=modules)

    def t5(self) -> Any:
        modules = [self._encoder("T5EncoderModel"), dense.Pooling(WIDTH), Dense(WIDTH, 8)]
        return st.SentenceTransformer(modules=modules)

    def splade(self) -> Any:
        modules = [self._masked_lm(), sparse.SpladePooling("max", chunk_size=4)]
        return st.SparseEncoder(modules=modules, prompts=PROMPTS)

    def splade_sum(self) -> Any:
        encoder = sparse.MLMTransformer(save_backbone(self._directory, "BertForMaskedLM"))
        modules = [encoder, sparse.SpladePooling("sum", "log1p_relu")]
        return st.SparseEncoder(modules=modules, max_active_dims=60)

    def autoencoder(self) -> Any:
        encoder = self._encoder()
        last = sparse.SparseAutoEncoder(WIDTH, 64, k=40, k_aux=8, normalize=True)
        return st.SparseEncoder(modules=[encoder, dense.Pooling(WIDTH), last])

    def colbert(self) -> Any:
        expansion = {"strategy": "fixed", "length": 12}
        modules = self._colbert(query_expansion=expansion, document_length=16)
        return st.MultiVectorEncoder(modules=modules, prompts=PROMPTS)

    def colbert_attending(self) -> Any:
        expansion = {"strategy": "min", "length": 8, "attend": True, "token": "w0"}
        modules = self._colbert(query_expansion=expansion, query_length=14)
        return st.MultiVectorEncoder(modules=modules, truncate_dim=8)

    def token_pooling(self) -> Any:
        modules = self._colbert(multi_vector.HierarchicalTokenPooling(2))
        return st.MultiVectorEncoder(modules=modules)

    def reranker(self) -> Any:
        path = save_backbone(self._directory, "BertForSequenceClassification", num_labels=1)
        options = {"prompts": PROMPTS, "default_prompt_name": "query", "max_length": 24}
        return st.CrossEncoder(path, keep_in_fp32_modules=["0.model.classifier"], **options)

    def pair_classifier(self) -> Any:
        path = save_backbone(self._directory, "BertForSequenceClassification", num_labels=3)
        return st.CrossEncoder(path)

    def modular_reranker(self) -> Any:
        encoder = self._encoder()
        head = Dense(WIDTH, 1, activation_function=None, module_output_name="scores")
        modules = [encoder, dense.Pooling(WIDTH, "cls"), head]
        return st.CrossEncoder(modules=modules, activation_fn=torch.nn.Tanh())

    def causal_reranker(self) -> Any:
        encoder = self._encoder(
            "Qwen3ForCausalLM", PAIR_TEMPLATE, transformer_task="text-generation"
        )
        return st.CrossEncoder(modules=[encoder, LogitScore(10, 11)])

    def static(self) -> Any:
        path = save_backbone(self._directory, "BertModel")
        tokenizer = tokenizers.Tokenizer.from_file(f"{path}/tokenizer.json")
        return st.SentenceTransformer(modules=[dense.StaticEmbedding(tokenizer, embedding_dim=8)])

    def bag_of_words(self) -> Any:
        return st.SentenceTransformer(modules=[dense.BoW(WORDS), Dense(len(WORDS), 8)])

    def recurrent(self) -> Any:
        modules = [self._word_embeddings(), dense.LSTM(WIDTH, 4), dense.Pooling(8)]
        return st.SentenceTransformer(modules=modules)

    def recurrent_head(self) -> Any:
        modules = [self._encoder(), dense.LSTM(WIDTH, 4), dense.Pooling(8)]
        return st.SentenceTransformer(modules=modules)

    def sparse_static(self) -> Any:
        table = sparse.SparseStaticEmbedding(self._masked_lm().tokenizer)
        return st.SparseEncoder(modules=[table])

    def inference_free(self) -> Any:
        encoder = self._masked_lm()
        queries = [sparse.SparseStaticEmbedding(encoder.tokenizer)]
        router = Router.for_query_document(queries, [encoder, sparse.SpladePooling()])
        return st.SparseEncoder(modules=[router])


def save_case(name: str, directory: Path) -> Any:
    """Save a model of `Cases` to `directory`, and return its class."""
    model = getattr(Cases(directory.with_name("backbone")), name)()
    model.save(str(directory), create_model_card=False)
    if name == "unused_head":
        config = json.loads((directory / "config.json").read_text())
        config["architectures"] = ["Qwen3ForCausalLM"]
        (directory / "config.json").write_text(json.dumps(config))
    return type(model)
