#!/usr/bin/env bash
# Makes a Windows Python with thinwire's dependencies, and Wine's prefix, in the folder $1.
# $2 is the program uv. Run it from the root of the repository, as `make wine` does.
set -euo pipefail

missing=()
for program in wine wineserver micromamba ld; do
  command -v "$program" > /dev/null || missing+=("$program")
done
if ((${#missing[@]})); then
  echo "make wine needs these programs, which are not on the PATH: ${missing[*]}" >&2
  echo "On Debian: apt-get install --no-install-recommends wine wine64 binutils" >&2
  echo "micromamba is one file: see its manual" >&2
  exit 1
fi

mkdir -p "$1"
home=$(realpath "$1")
uv=$2
rm -rf "$home/python" "$home/prefix"

# conda-forge has no Python 3.15 for Windows yet.
micromamba create --quiet --yes --root-prefix "$home/mamba" --prefix "$home/python" \
  --platform win-64 --channel conda-forge python=3.14
# On Linux it also makes `lib`, which Windows cannot tell from `Lib`.
rm -rf "$home/python/lib" "$home/python/bin" "$home/mamba"

# pip would follow the markers of the system that it runs on, and ask for NCCL.
"$uv" pip install --quiet --python-platform windows --python-version 3.14 --only-binary :all: \
  --target "$home/python/Lib/site-packages" --constraints constraints.txt \
  --requirements pyproject.toml --extra export --extra hf --extra report --extra test \
  peft scikit-learn

# cryptography calls one function that Wine 8 lacks.
printf 'LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n' \
  > "$home/bcryptprimitives.def"
ld -m i386pep --shared -e 0 "$home/bcryptprimitives.def" -o "$home/python/bcryptprimitives.dll"

export WINEPREFIX=$home/prefix WINEDEBUG=-all WINEDLLOVERRIDES="mscoree,mshtml="
wine wineboot --init < /dev/null > /dev/null 2>&1
wine winecfg -v win10 < /dev/null > /dev/null 2>&1
wineserver --wait
