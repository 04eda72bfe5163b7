"""A trivial classification task whose texts are distinct, so that some can be held out."""

import itertools


def make_labeled_table(labels, num_per_label=20):
    """Return a CSV table in which each key of `labels` begins the texts of its label."""
    endings = itertools.islice(itertools.product("aeiost", repeat=3), num_per_label)
    rows = [f"{text} {''.join(end)},{label}\n" for end in endings for text, label in labels.items()]
    return "text,label\n" + "".join(rows)
