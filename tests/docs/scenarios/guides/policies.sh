# shellcheck shell=bash
# Programs: aws
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
configure us-east:1
enable_authentication
start_cluster

# The key policy confines the key to a prefix.
listing 'atoll:GetRecord' >public.json
web=$(step 'key create web' | printed_key)
with_key "$web" atoll put shop public/price 3
fails 'policy' with_key "$web" atoll put shop private/cost 2
step '--none' "ID=>${web%.*}"
with_key "$web" atoll put shop private/cost 2
step 'ID public.json' "ID=>${web%.*}"
fails 'policy' with_key "$web" atoll get shop private/cost

# The bucket policy lets anyone read, and only one key delete.
configure_aws "$(create_key admin --role admin)"
cleaner=$(create_key cleaner --role writer)
writer=$(create_key writer --role writer)
atoll bucket create photos
echo meow | atoll object put - photos/cat.jpg
responds 403 http://127.0.0.1:9101/photos/cat.jpg
listing NotPrincipal | sed "s/5f0c62aa9d1e4b7783c0/${cleaner%.*}/" >photos.json
block 'put-bucket-policy'
responds 200 http://127.0.0.1:9101/photos/cat.jpg
fails 'denied|Denied' with_key "$writer" atoll object delete photos/cat.jpg
with_key "$cleaner" atoll object delete photos/cat.jpg

# With ACLs enabled, any writer can publish an object.
aws s3api delete-bucket-policy --bucket photos
publish=(-X PUT -d woof -H 'x-amz-acl: public-read' -H "Authorization: Bearer $writer"
  http://127.0.0.1:8101/v1/s3/photos/dog.jpg)
responds 400 "${publish[@]}"
block 'ownership-controls'
responds 200 "${publish[@]}"
responds 200 http://127.0.0.1:9101/photos/dog.jpg
