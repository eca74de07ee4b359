#!/bin/sh
# Makes what the services of compose.yaml need, unless it exists: keys, certificates, the model and a signed policy.
# /keys/NAME is seen by the service NAME only, and /shared by all.
set -eu
umask 077

field() { python -c "import json, sys; print(json.load(sys.stdin)['$1'])"; }
allow() { drlctl keys allow --keys "/keys/$1" "$2" "$(cat "/shared/$2.pub")" --role "$3"; }

for name in trainer client device edge cloud controller; do
    [ -e "/keys/$name/own.key" ] || drlctl keys new --keys "/keys/$name"
    drlctl keys show --keys "/keys/$name" --json | field key >"/shared/$name.pub"
done

if [ ! -e /shared/certificates.pem ]; then
    allow cloud edge peer
    allow edge device peer
    allow controller device peer
    allow controller trainer trainer
    allow device trainer trainer
    for name in device edge cloud controller; do
        allow "$name" client client
        cp /keys/trainer/http.token "/keys/$name/http.token"
        openssl req -x509 -nodes -days 3650 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj "/CN=$name" \
            -addext "subjectAltName=DNS:$name,DNS:localhost" -keyout "/keys/$name/http.pem" -out "/keys/$name/http.pem"
        openssl x509 -in "/keys/$name/http.pem" >>/tmp/certificates.pem
    done
    install -m 644 /keys/trainer/http.token /tmp/certificates.pem /shared  # Prometheus runs as another user
fi

drlctl models build digits-cnn
[ -e /shared/train/bundle ] || DRLCTL_KEYS=/keys/trainer drlctl train calm --out /shared/train --overwrite
