# shellcheck shell=bash
# Programs: mc minio
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
. "$PROJECT/tests/docs/scenarios/support/minio.sh"
configure us-east:1
enable_authentication

# The source has the documented name, and a certificate that the system trusts.
private_changes /etc
echo '127.0.0.1 minio.example.com' >>/etc/hosts
issue_certificate us-east-1
atoll certs https --host minio.example.com --dir certs
install -D certs/https.pem ~/.minio/certs/public.crt
install -D certs/https.key ~/.minio/certs/private.key
export SSL_CERT_FILE=$PWD/certs/ca.pem
start_minio old https://minio.example.com:9000
start_cluster

mc admin user add old app app-secret
mc admin policy attach old readwrite --user app
mc mb --with-versioning old/photos
mc mb old/scratch
for key in photos/cat photos/cat photos/dog scratch/kept scratch/deleted; do
  echo "$key" | mc pipe "old/$key"
done

block 'iam export'
prints '"app"' atoll import iam old-iam-info.zip --dry-run --json
block 'atoll import start' <<<minioadmin

# The application switches, and keeps its credentials.
mc alias set new http://127.0.0.1:9101 app app-secret
prints photos/dog mc cat new/photos/dog
echo written-to-atoll | mc pipe new/scratch/new
block 'import status'

# Late changes in the source still arrive.
echo repeated | mc pipe old/scratch/repeated
atoll import repeat
echo late | mc pipe old/scratch/late
mc rm old/scratch/deleted

# MinIO hides an object below another object, and a read copies it.
echo hidden | mc pipe old/scratch/kept/hidden
(cd minio && prints '^scratch/kept/hidden$' block 'xl.meta')
atoll object stat scratch/kept/hidden
block 'import finish'

versions() { mc ls --versions --json "$1/photos" | jq -c '[.key, .versionId, .etag]'; }
versions old >versions
diff versions <(versions new)

# Two more imports, which end without their source.
for bucket in finished canceled; do
  mc mb "old/$bucket"
  echo "$bucket" | mc pipe "old/$bucket/object"
done
atoll import start https://minio.example.com:9000 finished canceled --source-key minioadmin <<<minioadmin
stop_minio
atoll import cancel canceled
atoll import finish --no-repeat

prints photos/cat mc cat new/photos/cat
prints '^kept kept/hidden late new repeated $' bash -c 'mc ls --recursive --json new/scratch | jq -j ".key + \" \""'
prints written-to-atoll mc cat new/scratch/new
prints late mc cat new/scratch/late
prints hidden mc cat new/scratch/kept/hidden
prints finished mc cat new/finished/object
prints canceled mc cat new/canceled/object

block 'atoll key import' <<<imported-secret
prints photos/dog with_key AKIAIOSFODNN7EXAMPLE.imported-secret atoll object get photos/dog -
fails 403 with_key AKIAIOSFODNN7EXAMPLE.imported-secret atoll object get scratch/kept -
prints canonical_id atoll key list --json
