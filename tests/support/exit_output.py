"""What a process prints at any exit if it has loaded Triton 3.9, as the first optimizer does."""

NANOBIND_LEAKS = """\
nanobind: leaked 4 instances!
nanobind: leaked 64 types!
 - leaked type "triton._C.libtriton.ir.location"
 - leaked type "TMEM_LOAD_REDUCE_MODIFIER"
 - leaked type "triton._C.libtriton.ir.block"
 - leaked type "triton._C.libtriton.gluon_ir.GluonOpBuilder"
 - leaked type "triton._C.libtriton.ir.builder"
 - leaked type "triton._C.libtriton.nvidia.cublas.CublasLt"
 - leaked type "triton._C.libtriton.ir.integer_attr"
 - leaked type "ATOMIC_OP"
 - leaked type "PROPAGATE_NAN"
 - leaked type "METRIC_TYPE"
 - ... skipped remainder
nanobind: leaked 514 functions!
 - leaked function "create_tmem_copy"
 - leaked function "create_icmpSLE"
 - leaked function "get_bool_attr"
 - leaked function "get_int16_ty"
 - leaked function "create_local_load"
 - leaked function "create_atomic_cas"
 - leaked function "create_cat"
 - leaked function "create_addptr"
 - leaked function ""
 - leaked function "get_ptr_ty"
 - ... skipped remainder
nanobind: this is likely caused by a reference counting issue in the binding code.
See https://nanobind.readthedocs.io/en/latest/refleaks.html
"""
