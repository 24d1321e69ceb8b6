#!/bin/sh
# Runs tests/windows with a Windows build of CPython under Wine, for `make test-windows`. Arguments go to pytest.
# Wine comes from Debian 13, in a directory of its own. That of Debian 12 lacks a DLL that cryptography needs.
set -eu
cd "$(dirname "$0")/.."
root=$PWD/build/wine
version=$(cat .python-version)

build() {
    if [ "$(id -u)" != 0 ] || ! command -v apt-get > /dev/null || ! command -v micromamba > /dev/null; then
        echo "make test-windows needs root on Debian, and micromamba" >&2
        exit 1
    fi
    if [ ! -e "$root/.built" ]; then
        echo "installing debootstrap with apt-get, and Wine and Python in build/wine (first run only)"
        command -v debootstrap > /dev/null || { apt-get -qq update && apt-get -qq install --no-remove debootstrap; }
        rm -rf "$root" && mkdir -p "$root"
        unshare --mount debootstrap --variant=minbase trixie "$root" > /dev/null
        echo "127.0.0.1 localhost" > "$root/etc/hosts"
        # The host's apt downloads the packages, so that the new system needs no network settings.
        set -- -qq install --no-install-recommends wine wine64 iproute2 nftables
        apt-get -o Dir::State="$root/var/lib/apt" -o Dir::State::status="$root/var/lib/dpkg/status" \
            -o Dir::Cache="$root/var/cache/apt" -o Dir::Etc::SourceList="$root/etc/apt/sources.list" \
            -o Dir::Etc::SourceParts=- --download-only "$@"
        DEBIAN_FRONTEND=noninteractive unshare --net chroot "$root" apt-get -o Dpkg::Use-Pty=0 --no-download "$@" > /dev/null
        CONDA_OVERRIDE_WIN=10 micromamba create --yes --prefix "$root/python" --platform win-64 \
            --override-channels --channel conda-forge "python=$version" > /dev/null
        touch "$root/.built"
    fi
    # Unlike pip, uv evaluates markers such as sys_platform for the target.
    .venv/bin/uv pip install --quiet --target "$root/python/Lib/site-packages" --python-platform windows \
        --python-version "$version" --reinstall-package gossiper '.[test]'
    rm -rf "$root/project" && mkdir "$root/project"
    cp -r --parents README.md examples tests/windows "$root/project"
}

run() {
    mount --rbind /dev "$root/dev"
    mount --bind /proc "$root/proc"
    chroot "$root" ip link set lo up
    chroot "$root" nft --file - < scripts/slow_refusals.nft
    LINUX_MEMBER=127.0.0.1:7000 LINUX_SECRET=$(.venv/bin/gossiper secret)
    GOSSIPER_SECRET=$LINUX_SECRET .venv/bin/gossiper run --cluster mixed --listen $LINUX_MEMBER --set os=linux \
        > /dev/null 2>&1 &
    # NumPy needs the real ucrtbase.dll, which comes with this Python.
    chroot "$root" env -i -C /project LC_ALL=C.UTF-8 LINUX_MEMBER=$LINUX_MEMBER LINUX_SECRET="$LINUX_SECRET" \
        WINEPREFIX=/prefix WINEPATH=Z:/python/Library/bin WINEDEBUG=-all XDG_RUNTIME_DIR=/tmp \
        WINEDLLOVERRIDES="mscoree,mshtml,winedbg.exe=;ucrtbase=n,b" \
        /usr/lib/wine/wine64 /python/python.exe -m pytest tests/windows "$@" < /dev/null
}

if [ "${1:-}" = --isolated ]; then
    shift
    run "$@"
else
    build
    # The tests have only loopback, and every process that they start ends with the namespace.
    exec unshare --net --pid --fork --kill-child --mount-proc sh scripts/wine.sh --isolated "$@"
fi
