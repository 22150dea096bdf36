# Sourced by walk and walk-api, in a writable folder with a copy of `deploy`: runs the guide's blocks as a user does.
. deploy/blocks.sh
guide_pages=("$PWD/deploy/kubernetes/README.md" "$PWD/deploy/kubernetes/kustomize.md")

# guide_block WORDS [LANGUAGE]: prints the one block of these pages that contains the words.
guide_block() { block <(cat "${guide_pages[@]}") "$@"; }

# typed WORDS [EDIT]: runs the guide's one block that contains these words, and leaves its output in the file `said`. EDIT is
# a sed script that fills in the block's placeholders.
typed() {
    local commands
    commands=$(guide_block "$1" | sed "${2:-}") || fail "the Kubernetes guide has no block, or several, with: $1"
    printf '%s\n' "$commands" | sed 's/^/    /' >&2
    # A new file, because a command that an earlier block left in the background still writes to the old one.
    rm -f said
    timeout 900 bash -euo pipefail -c "$commands" >said 2>&1 </dev/null || { cat said >&2; fail "these commands"; }
}

# use_deploy WORDS: defines the function `deploy` of the block with these words, also for later blocks.
use_deploy() {
    eval "$(guide_block "$1" | sed -n '/^deploy() {/,/^}/p')"
    export -f deploy
}

# use_image IMAGE: provides the command `seriatim`, like the function in deploy/docker/README.md.
use_image() {
    mkdir -p bin
    cat >bin/seriatim <<EOF
#!/bin/sh
exec docker run --rm --user "$(id -u):$(id -g)" --network host --no-healthcheck --volume "$PWD:$PWD" --workdir "$PWD" \
    --env AWS_ACCESS_KEY_ID --env AWS_SECRET_ACCESS_KEY --env AWS_REGION --env AWS_ALLOW_HTTP --env AWS_ENDPOINT_URL \
    --env SERIATIM_ENDPOINTS --env SERIATIM_TLS_CA --env SERIATIM_TLS_CERTIFICATE --env SERIATIM_TLS_KEY "$1" "\$@"
EOF
    chmod +x bin/seriatim
    export PATH="$PWD/bin:$PATH"
}

# storage_at HOST:PORT: writes the credentials of an S3 server.
storage_at() {
    mkdir -p secrets
    printf '%s\n' AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY=secret AWS_REGION=test AWS_ALLOW_HTTP=true \
        "AWS_ENDPOINT_URL=http://$1" >secrets/storage.env
}

# governors: creates ann.key, bob.key and cat.key, and prints their public keys.
governors() {
    rm -f ann.key bob.key cat.key
    for name in ann bob cat; do seriatim key --governor $name.key; done | paste -sd, -
}
