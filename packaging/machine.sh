# Sourced by the packaging scripts. Sets variables for the machine type that a package is for:
#
#   machine        as `uname -m` prints it
#   architecture   as Debian names it
#   tools          the prefix of the binutils, which is empty unless this machine has another type
#   emulator       the command that runs its programs here, which is then empty too
select_machine() {
  machine=$1 architecture=$(dpkg --print-architecture) tools='' emulator=()
  [[ $machine != "$(uname -m)" ]] || return 0
  architecture=arm64 tools=aarch64-linux-gnu- emulator=(qemu-aarch64 -L /usr/aarch64-linux-gnu)
  command -v qemu-aarch64 >/dev/null && command -v ${tools}strip >/dev/null \
    && [[ -e /usr/aarch64-linux-gnu/lib/libgcc_s.so.1 ]] && return
  echo 'packaging for arm64 needs: apt-get install qemu-user binutils-aarch64-linux-gnu libgcc-s1-arm64-cross' >&2
  exit 1
}

# Selects the type of the binary $1. The only foreign one is arm64.
select_machine_of() {
  if readelf --file-header "$1" | grep -q AArch64; then select_machine aarch64; else select_machine "$(uname -m)"; fi
}
