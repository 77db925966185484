# shellcheck shell=bash
issuer=http://127.0.0.1:9400
python3 -m oidc_provider_mock --port 9400 >provider.log 2>&1 &
eventually curl -fsS -X PUT "$issuer/users/ada" --json '{"groups": ["storage-admins"], "amr": ["otp"]}'
curl -fsS -X PUT "$issuer/users/bob" --json '{"groups": ["storage-admins"]}'

configure us-east:1
echo secret >oidc.secret
listing 'name = "corp"' | sed "s|https://id.example.org/realms/corp|$issuer|; s|/etc/atoll|$PWD|" >>regions.toml
atoll key init --dir .atoll/certs
atoll dev >dev.log 2>&1 &
wait_until_ready us-east-1

# The browser follows the redirects, and submits the provider's form as $SUBJECT.
cat >browser <<'END'
#!/bin/sh
form=$(curl -sS -c cookies -o /dev/null -w '%{redirect_url}' "$1")
curl -sS -b cookies -L -d "sub=$SUBJECT" "$form"
END
chmod +x browser
sign_in() {
  SUBJECT=$1 BROWSER=$PWD/browser step 'atoll login' 'https://atoll.example.org=>http://127.0.0.1:8101'
}

# Without a second factor, an admin rule grants the writer role.
sign_in bob
atoll put shop greeting hello
fails multi-factor atoll key list

# Signing out also revokes a copy of the session.
cp -r ~/.config stolen
XDG_CONFIG_HOME=$PWD/stolen atoll get shop greeting
atoll logout
XDG_CONFIG_HOME=$PWD/stolen fails 'atoll login' atoll get shop greeting

# Revoke a user by the ID in the audit log.
sign_in ada
atoll key create web --role writer
id=$(atoll audit show --data .atoll/us-east-1 --json | jq -rs 'map(select(.subject == "corp:ada"))[0].who')
atoll key revoke "$id" --auth-key .atoll/certs/auth.key
fails 'atoll login' atoll get shop greeting
