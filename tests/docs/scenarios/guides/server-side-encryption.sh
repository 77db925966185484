# shellcheck shell=bash
# Programs: aws
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
configure us-east:1
enable_authentication
atoll encryption new-key certs/root.key
printf '\n[encryption]\nkey_file = "root.key"\n' >>regions.toml
start_cluster
configure_aws "$(create_key admin --role admin)"
atoll bucket create reports
echo salaries >march.csv

# The second upload replaces the SSE-KMS object with an SSE-C object.
block 'atoll kms create'
fails '' atoll object get reports/march.csv -
prints salaries aws s3 cp s3://reports/march.csv - --sse-c AES256 --sse-c-key fileb://customer.key

# A copy does not inherit the encryption of its source, but receives the bucket's default.
step '--sse aws:kms'
atoll object cp reports/march.csv reports/plain.csv
block 'put-bucket-encryption'
atoll object cp reports/plain.csv reports/default.csv

atoll kms disable payroll
fails disabled atoll object get reports/march.csv -
fails disabled atoll object get reports/default.csv -
prints salaries atoll object get reports/plain.csv -
atoll kms enable payroll
prints salaries atoll object get reports/march.csv -

# The old version of auth.key can be removed only after a reseal.
cp certs/auth.key old.key
atoll key init --add --dir certs
atoll config reload
cp certs/auth.key both.key
grep -vxFf old.key both.key >certs/auth.key
fails reseal atoll config reload
cat both.key >certs/auth.key
atoll kms reseal
grep -vxFf old.key both.key >certs/auth.key
atoll config reload
prints 'payroll +enabled' atoll kms list
prints salaries atoll object get reports/march.csv -

# A new key with the same name cannot read the objects of a destroyed key.
atoll kms delete payroll --yes
atoll kms create payroll
fails 'destroyed|deleted' atoll object get reports/march.csv -
