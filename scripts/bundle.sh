# Sourced by ./install and deploy/package/build: copies a built binary into a directory that does not depend on the checkout or the
# cache, and can be moved. It needs patchelf.

# bundle_binary BINARY PREFIX NAME: writes PREFIX/bin/NAME without debug information, and libz3 into PREFIX/lib/seriatim
bundle_binary() {
    local built=$1 prefix=$2 binary="$2/bin/$3" libz3
    libz3=$(ldd "$built" | sed -n 's/.* => \(.*libz3[^ ]*\) .*/\1/p')
    [ -n "$libz3" ] || stop "$built finds no libz3: run scripts/setup, and build it again"
    mkdir -p "$prefix/bin"
    objcopy --strip-debug "$built" "$binary"
    # shellcheck disable=SC2016 # the loader expands it
    patchelf --set-rpath '$ORIGIN/../lib/seriatim' "$binary"
    install -D -m 644 --target-directory "$prefix/lib/seriatim" "$libz3"
}

# bundle_completions PREFIX: writes the shell completions of PREFIX/bin/seriatim
bundle_completions() {
    local completions file
    for completions in bash:bash-completion/completions/seriatim zsh:zsh/vendor-completions/_seriatim \
        fish:fish/vendor_completions.d/seriatim.fish; do
        file="$1/share/${completions#*:}"
        mkdir -p "$(dirname "$file")"
        # An empty environment hides a test harness that is installed elsewhere.
        env -i "$1/bin/seriatim" completions "${completions%%:*}" >"$file"
    done
}
