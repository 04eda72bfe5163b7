"""DQN, and DQN with model-based exploration (MBE).

Paper: Gou and Liu 2019, "DQN with model-based exploration: efficient learning on environments
with sparse rewards", arXiv 1903.09295. Instead of exploring at random, the agent predicts the next
state of every action with a learned dynamics model, and takes the action whose prediction is least
likely under a Gaussian fitted to the recently visited states.

The `faithful` preset uses the settings of the paper and its code. The `fixed` preset corrects their
flaws: it uses one-hot actions, standardized state differences, a model update at every step, a
regularized covariance, bootstrapping at time limits, and epsilon decay that starts after the
exploration-only phase.

Deviations: `faithful` takes the pseudo-inverse of a rank-deficient covariance, where the authors'
code inverts it. Except under `faithful`, the baselines get the same exploration-only phase. How the
authors seeded their runs is unknown.
"""
