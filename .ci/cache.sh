# Keep what a fresh clone would build again in the user's cache folder. Sourced from the repository's root, after
# scripts/lib/environment.sh. No test result is kept, and deleting the folder only costs time.

cache=${XDG_CACHE_HOME:-$HOME/.cache}/patchswarm
_kept=$cache/ci/$(
  "$(find_python)" -c 'import os, sys; print(os.path.realpath(sys.executable), sys.version)' |
    cat - scripts/{locks/dev,constraints,frameworks}.txt | sha256sum | cut -c -16
)

# _link_tree FROM TO: copies a folder as a whole or not at all, with hard links where that is possible.
_link_tree() {
  rm -rf "$2.part"
  cp -al "$1" "$2.part" 2>/dev/null || { rm -rf "$2.part" && cp -a "$1" "$2.part"; } || return
  mv -T "$2.part" "$2"
}

# install_packages VENV: fills VENV with all but the project. It cannot stay in the cache folder, because some tests run
# its Python as other users.
install_packages() {
  local venv is_new=false
  venv=$(realpath -m "$1")
  [[ -e $venv ]] || is_new=true
  if $is_new && [[ -d $_kept/venv ]]; then
    _link_tree "$_kept/venv" "$venv"
    grep -rlIZF "$(<"$_kept/origin")" "$venv/bin" | xargs -0 sed -i "s|$(<"$_kept/origin")|$venv|g"
  fi
  fill_locked "$venv" dev
  trainer_packages "$venv"
  if $is_new && [[ ! -d $_kept/venv ]]; then
    rm -rf "$cache/ci" # it was made for other packages
    mkdir -p "$_kept"
    echo "$venv" >"$_kept/origin"
    _link_tree "$venv" "$_kept/venv"
  fi
}

# restore_builds: brings back compiled kernels and mypy's cache. Both are used only for sources with the same hash.
restore_builds() {
  local folder
  [[ -d $_kept/builds ]] || return 0
  while read -r folder; do
    if [[ -d $(dirname "$folder") && ! -e $folder ]]; then cp -a "$_kept/builds/$folder" "$folder"; fi
  done < <(cd "$_kept/builds" && find . -name __pycache__ -o -name .mypy_cache)
}

# keep_builds: saves them. Kernels expire, so that those of old sources do not pile up.
keep_builds() {
  local new=$_kept/builds.part
  rm -rf "$new" && mkdir -p "$new" &&
    find protocol storage daemon scripts/lib -name '*.nb[ci]' -mtime -30 -exec cp -p --parents -t "$new" {} + &&
    { [[ ! -d .mypy_cache ]] || cp -a .mypy_cache "$new"; } &&
    rm -rf "$_kept/builds" && mv "$new" "$_kept/builds"
}
