#!/bin/sh
# Creates .venv and installs the package into it in editable mode. Usage: `sh scripts/setup.sh [GROUP]`.
# GROUP is `test` or a dependency group of pyproject.toml, and is added to what .venv already has.
# It requires only Python >= 3.15 with venv. If .venv is already up to date, it installs nothing and uses no network.
# Set PYTHON to choose the interpreter, as in `make test PYTHON=python3.15`. If .venv has another one, it is rebuilt.
set -eu
cd "$(dirname "$0")/.."

group=${1:-runtime}
python=.venv/bin/python
# This marker exists during an installation. If it is left behind by an interrupted one, .venv is rebuilt.
unfinished_marker=.venv/.unfinished
# The stamp identifies the dependencies and this directory, whose path is embedded in the scripts in .venv/bin.
expected_stamp="$(cksum < pyproject.toml) $(pwd)"

is_installed() {
    [ -f ".venv/.installed-$1" ] && [ "$(cat ".venv/.installed-$1")" = "$expected_stamp" ]
}

find_python() {
    found=""
    if [ -n "${PYTHON:-}" ]; then
        set -- "$PYTHON"
    else
        set -- python3 python3.15 python
    fi
    for candidate in "$@"; do
        command -v "$candidate" > /dev/null 2>&1 || continue
        version=$("$candidate" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2> /dev/null) || continue
        if ! "$candidate" -c 'import sys; sys.exit(sys.version_info < (3, 15))'; then
            found="$found $candidate is $version;"
        elif ! "$candidate" -c 'import ensurepip, venv' 2> /dev/null; then
            found="$found $candidate is $version but has no venv (on Debian or Ubuntu, install python$version-venv);"
        else
            return 0
        fi
    done
    echo "setup: Python 3.15 or newer with venv is required; found:${found:- no ${PYTHON:-Python}}" >&2
    exit 1
}

# Succeeds if the installation in .venv was completed, and its interpreter works and is the chosen one.
is_usable() {
    identify='import sys; print(sys.version); sys.exit(sys.version_info < (3, 15))'
    [ ! -e "$unfinished_marker" ] && actual=$("$python" -c "$identify" 2> /dev/null) || return 1
    [ -z "${PYTHON:-}" ] || [ "$actual" = "$("$PYTHON" -c "$identify" 2> /dev/null)" ]
}

# The group dev includes all others.
if is_usable && { is_installed "$group" || is_installed dev; }; then
    exit 0
fi
if ! is_usable || ! "$python" -m pip --version > /dev/null 2>&1; then
    find_python
    echo "setup: creating .venv with $candidate ($version)"
    rm -rf .venv
    mkdir .venv
    : > "$unfinished_marker"
    "$candidate" -m venv .venv
else
    : > "$unfinished_marker"
fi

pip() {
    "$python" -m pip --quiet --disable-pip-version-check "$@" || {
        echo "setup: pip failed (see above); check the network connection and run the same command again" >&2
        exit 1
    }
}

if [ "$group" = runtime ]; then
    echo "setup: installing the package and its dependencies into .venv (first run only)"
    pip install --editable .
else
    echo "setup: installing the package, its dependencies and the group '$group' into .venv (first run only)"
    # The tests import few of the modules that they install, and compile those on first use.
    case $group in
        test) pip install --no-compile --editable '.[test]' --group lint ;;
        dev) pip install --no-compile --editable '.[test]' --group dev ;;
        *) pip install --editable . --group "$group" ;;
    esac
fi
# The installation may have replaced the packages of groups that were installed for another pyproject.toml.
for stamp in .venv/.installed-*; do
    is_installed "${stamp#.venv/.installed-}" || rm -f "$stamp"
done
echo "$expected_stamp" | tee .venv/.installed-runtime > ".venv/.installed-$group"
rm -f "$unfinished_marker"
