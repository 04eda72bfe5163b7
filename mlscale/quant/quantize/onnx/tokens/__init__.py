"""Make a graph compute only the tokens that matter. No pass knows any architecture.

- `passes.py` applies the two rewrites, and keeps each only if the outputs stay the same.
- `first_token.py` and `padding.py` are the rewrites.
- `layout.py` finds the operators that treat each token alone. `region.py` gives them other tokens.
- `inputs.py` makes the batches on which graphs are measured and compared.
"""
