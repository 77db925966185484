# shellcheck shell=bash
# Programs: aws
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
atoll serve /srv/atoll --partitions 8 --advertise 127.0.0.1 >main-1.log 2>&1 &
eventually curl -fsS http://127.0.0.1:8101/health/ready
mkdir public
echo welcome >public/index.html
echo missing >public/404.html
visit() { curl -sSi -H "Host: $1" "http://127.0.0.1:9101${2:-/}"; }

block 'bucket create blog'
grep http://blog.web.localhost:9101/ "$OUTPUT"
prints welcome visit blog.web.localhost:9101
prints '^content-type: text/html' visit blog.web.localhost:9101
prints missing visit blog.web.localhost:9101 /other

# Host names.
ada=$(create_key ada --role admin --tenant acme)
with_key "$ada" atoll bucket create shop
echo offers | with_key "$ada" atoll object put - shop/index.html
with_key "$ada" atoll bucket website shop --public
block 'atoll config set'
prints welcome visit blog.sites.example.net
prints offers visit shop.acme.sites.example.net
prints offers visit shop.example.com

# Redirects.
configure_aws "$(create_key admin --role admin)"
block 'put-bucket-website'
prints '^location: .*/new/page' visit blog.sites.example.net /old/page
atoll bucket website blog --redirect-to https://example.org
prints '^location: https://example.org/page' visit blog.sites.example.net /page

atoll bucket consistency blog --read-after-create false
atoll bucket website blog --disable
responds 403 http://127.0.0.1:9101/blog/index.html
