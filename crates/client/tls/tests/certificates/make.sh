#!/bin/sh
# Makes the certificates of ../handshakes.rs with OpenSSL 3.0 (3.2 no longer writes version 1).
# They are valid for 200 years. Run it as `faketime 2020-01-01 sh make.sh`, so that a slow clock does not fail the tests.
# NAME.pem holds a chain and the key of its leaf; trusted.pem holds all authorities. The keys protect nothing.
set -eu
out=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
key='ec -pkeyopt ec_paramgen_curve:P-256' days=73000 hash=sha256
ca='basicConstraints=critical,CA:TRUE' host='subjectAltName=IP:127.0.0.1'

# issue NAME ISSUER [EXTENSION...]
issue() {
    name=$1 issuer=$2
    shift 2
    # shellcheck disable=SC2086 # `key` has several arguments.
    openssl req -new -newkey $key -nodes -keyout "$name.key" -subj "/CN=${subject:-$name}" -out request
    printf '%s\n' "$@" >extensions
    set -- ${1:+-extfile extensions}
    if [ "$name" = "$issuer" ]; then
        set -- "$@" -signkey "$name.key"
    else
        set -- "$@" -CA "$issuer.crt" -CAkey "$issuer.key"
    fi
    openssl x509 -req -in request "$@" -days "${own_days:-$days}" "-$hash" -out "$name.crt"
}
# leaf NAME ISSUER [EXTENSION...]
leaf() {
    issue "$@"
    { cat "$1.crt"; case $2 in *-intermediate) cat "$2.crt" ;; esac; cat "$1.key"; } >"$out/$1.pem"
}

issue ca ca "$ca"
issue v1-ca v1-ca
issue short-path-ca short-path-ca "$ca,pathlen:0"
issue no-sign-ca no-sign-ca "$ca" keyUsage=digitalSignature
issue mail-ca mail-ca "$ca" extendedKeyUsage=emailProtection
issue constrained-ca constrained-ca "$ca" 'nameConstraints=critical,permitted;IP:10.0.0.0/255.0.0.0'
(own_days=-1; issue expired-ca expired-ca "$ca"; issue renewed-ca renewed-ca "$ca")
openssl x509 -in renewed-ca.crt -signkey renewed-ca.key -days $days -out renewal.crt
(key=rsa:1024; issue rsa-1024-ca rsa-1024-ca "$ca")
cat ca.crt ./*-ca.crt renewal.crt >"$out/trusted.pem"
(subject=ca; issue impostor impostor "$ca")
issue policy-intermediate ca "$ca" certificatePolicies=critical,1.2.3.4 extendedKeyUsage=anyExtendedKeyUsage
issue deep-intermediate short-path-ca "$ca"
issue no-sign-intermediate ca "$ca" keyUsage=digitalSignature
issue v1-intermediate ca

leaf plain ca "$host"
leaf listed ca "$host" basicConstraints=CA:FALSE
leaf listed-v1 ca
leaf v1 ca
leaf ca-true ca "$host" "$ca"
leaf any-usage ca "$host" extendedKeyUsage=anyExtendedKeyUsage
leaf critical-policy policy-intermediate "$host" certificatePolicies=critical,1.2.3.4
leaf of-v1-ca v1-ca "$host"
leaf of-short-path-ca short-path-ca "$host"
leaf of-renewed-ca renewed-ca "$host"
(key=rsa:2048; leaf mislabelled ca "$host")
sed -i 's/ PRIVATE KEY/ RSA PRIVATE KEY/' "$out/mislabelled.pem"

for issuer in listed listed-v1 expired-ca no-sign-ca mail-ca rsa-1024-ca \
    deep-intermediate no-sign-intermediate v1-intermediate; do
    leaf "of-$issuer" "$issuer" "$host"
done
leaf of-constrained-ca constrained-ca "$host" "$ca"
leaf forged-v1 impostor
leaf unknown-critical ca "$host" "$ca" 1.2.3.4=critical,ASN1:NULL
(hash=sha1; leaf sha-1 ca "$host")
(key=rsa:1024; leaf rsa-1024 ca "$host")
cat listed.crt listed-v1.crt >>"$out/trusted.pem"
rm "$out/listed.pem" "$out/listed-v1.pem"

# Two revocation lists in one file.
printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=%s\n' $days >config
for name in ca-true any-usage; do
    : >index
    openssl ca -config config -cert ca.crt -keyfile ca.key -revoke $name.crt
    openssl ca -config config -cert ca.crt -keyfile ca.key -gencrl
done >"$out/revoked.pem"
