# shellcheck shell=bash
# Programs: aws mc rclone restic s3fs s5cmd
configure us-east:1
atoll dev >dev.log 2>&1 &
wait_until_ready us-east-1
mkdir holiday
echo meow >cat.jpg
echo beach >holiday/a.jpg

block 'aws s3 mb'
prints meow atoll object get photos/cat.jpg -

# Each client uploads the same directory.
check_and_delete_holiday() {
  prints beach atoll object get photos/holiday/a.jpg -
  atoll object delete photos/holiday/a.jpg
}
block 'mc alias set'
check_and_delete_holiday
fails '' mc admin user list atoll
prints 'not supported' mc watch atoll/photos
mkdir -p ~/.config/rclone
listing '[atoll]' >~/.config/rclone/rclone.conf
rclone sync holiday atoll:photos/holiday
check_and_delete_holiday
block 's5cmd'
check_and_delete_holiday

block 's3cmd --host'
grep s3://photos/cat.jpg "$OUTPUT"

mkdir /mnt/photos
block 'passwd-s3fs'
prints meow cat /mnt/photos/cat.jpg
cp -r holiday /mnt/photos/
umount /mnt/photos
check_and_delete_holiday

export RESTIC_PASSWORD=secret
block 'restic --repo'
restic --repo s3:http://127.0.0.1:9101/backups check

# A stand-in for PostgreSQL.
pg_dump() { echo "CREATE DATABASE $1;"; }
block 'atoll object put --recursive'
diff -r holiday copy/holiday
prints beach atoll object get photos/best/a.jpg -
prints 'CREATE DATABASE shop' atoll object get photos/shop.sql -

# The temporary credentials can write only to the inbox.
block 'sts assume-role'
eval "$(jq -r '.Credentials | @sh "temporary=(AWS_ACCESS_KEY_ID=\(.AccessKeyId)
  AWS_SECRET_ACCESS_KEY=\(.SecretAccessKey) AWS_SESSION_TOKEN=\(.SessionToken))"' "$OUTPUT")"
env "${temporary[@]}" aws s3 cp cat.jpg s3://photos/inbox/
fails AccessDenied env "${temporary[@]}" aws s3 cp cat.jpg s3://photos/

fails AccessControlListNotSupported step '--acl public-read'
block 'ownership-controls'
prints AllUsers curl -fsS 'http://127.0.0.1:9101/photos/cat.jpg?acl'
block 'put-public-access-block'
fails AccessDenied step '--acl public-read'

block 'put-bucket-lifecycle'
prints '<Days>7</Days>' curl -fsS 'http://127.0.0.1:9101/photos?lifecycle'
