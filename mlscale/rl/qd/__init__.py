"""Quality-diversity (QD) optimization with MAP-Elites, CMA-ME and CMA-MAE at any batch size.

Papers: Mouret and Clune 2015, "Illuminating search spaces by mapping elites", arXiv 1504.04909; Lim
et al. 2022, "Accelerated Quality-Diversity through Massive Parallelism" (QDax), arXiv 2202.01258,
which shows that large batches match small ones at an equal evaluation budget.

Reproduced: MAP-Elites with Iso+LineDD variation (Vassiliades and Mouret 2018) on the planar arm,
and the batch size comparison. Also implemented: CMA-ME (Fontaine et al. 2020), CMA-MAE (Fontaine
and Nikolaidis 2023), its separable variant (Tjanaka et al. 2023) and CVT archives
(Vassiliades et al. 2018). Deviations: the robot is a built-in MuJoCo quadruped instead of Brax's,
and equivalence is tested with a confidence interval and a margin instead of the paper's rank test,
which cannot establish equivalence.

Shape suffixes: B batch size; D genes; K descriptors; C cells; F filled cells.
"""

from typing import TYPE_CHECKING

from mlscale.core.lazy import lazy_exports

__all__ = ["QdProblem", "QdSearch", "make_policy"]

if TYPE_CHECKING:
    from mlscale.rl.qd.problem import QdProblem
    from mlscale.rl.qd.search import QdSearch
    from mlscale.rl.qd.tasks.policy import make_policy
else:
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {
            "mlscale.rl.qd.problem": ["QdProblem"],
            "mlscale.rl.qd.search": ["QdSearch"],
            "mlscale.rl.qd.tasks.policy": ["make_policy"],
        },
    )
