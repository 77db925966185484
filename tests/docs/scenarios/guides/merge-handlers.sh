# shellcheck shell=bash
# The tutorial's `sh` blocks are run by docs.py.
configure us-east:1
start_cluster
ln -s "$PROJECT/examples" examples

block 'atoll handler test'
[ "$(grep -c ': yes$' "$OUTPUT")" = 3 ]
atoll put carts ann '{"tea":2}'
atoll put carts ann '{"tea":1,"jam":1}' --context -
prints '^\{"jam":1,"tea":2\}$' atoll get carts ann
fails "$(printf '{"tea":2}' | base64)" atoll get carts ann --siblings --json

prints "$(sha256sum examples/merge-handler/cart.wasm | head -c 12)" atoll handler list
fails carts atoll handler delete cart
atoll namespace put carts --conflict-policy siblings
atoll handler delete cart
