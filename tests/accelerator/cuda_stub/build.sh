#!/bin/sh
# Usage: sh build.sh PYTHON FOLDER/libcuda.so.1, where PYTHON has a CUDA build of torch.
# Each function of CUDA, cuBLAS and NCCL that torch calls and the sources lack reports success.
set -eu
here=$(dirname "$0")
out=$(dirname "$2")
mkdir -p "$out"
site=$("$1" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
for name in runtime libraries; do
  g++ -std=c++17 -O1 -fPIC -c -I"$site/nvidia/cu13/include" -I"$site/triton/backends/nvidia/include" \
    "$here/$name.cpp" -o "$out/$name.o"
done
nm --defined-only "$out/runtime.o" "$out/libraries.o" | awk '{print $3}' | sort -u > "$out/defined.txt"
for name in c10_cuda torch_cuda torch_python caffe2_nvrtc; do
  nm -D --undefined-only "$site/torch/lib/lib$name.so"
done | awk '{sub(/@.*/, "", $2); print $2}' |
  grep -E '^(cuda[A-Z]|cublas|nccl[A-Z]|cu[A-Z]|__cudaGetKernel)' |
  grep -vE 'GetError|GetVersion|GetLastError.+|^cuFile|ncclGetLastError' |
  sort -u | comm -23 - "$out/defined.txt" | sed 's/.*/int &() { return 0; }/' > "$out/rest.c"
gcc -fPIC -w -c "$out/rest.c" -o "$out/rest.o"
g++ -shared -Wl,-soname,libcuda.so.1 "$out/runtime.o" "$out/libraries.o" "$out/rest.o" -o "$2" -ldl
