#!/bin/sh
# Reads and writes keys with nothing but curl. Start a new cluster first:
#
#   tinykv dev --memory
#   sh examples/http_api.sh [http://127.0.0.1:2379]
set -eu

api=${1:-http://127.0.0.1:2379}/api/v1

# Prints the response, and stops the script if the response is an error.
call() {
    curl --silent --show-error --fail-with-body "$@"
}

echo '# Write and read a value.'
call -X PUT "$api/kv/accounts/ada" -d 100
call "$api/kv/accounts/ada"
echo

echo '# Create a key only if it does not exist. The second attempt loses.'
call -X DELETE "$api/kv/accounts/grace"
call "$api/cas" -d '{"key": "accounts/grace", "expected": null, "value": "0"}'
call "$api/cas" -d '{"key": "accounts/grace", "expected": null, "value": "999"}'

echo '# Transfer 30 if neither balance has changed. The second attempt reads the balance instead.'
transfer='{
  "compare": [{"key": "accounts/ada", "value": "100"}, {"key": "accounts/grace", "value": "0"}],
  "success": [
    {"put": {"key": "accounts/ada", "value": "70"}},
    {"put": {"key": "accounts/grace", "value": "30"}}
  ],
  "failure": [{"get": {"key": "accounts/ada"}}]
}'
call "$api/txn" -d "$transfer"
call "$api/txn" -d "$transfer"

echo '# Scan a prefix, one key per page. All pages are one snapshot.'
cursor=null
while :; do
    page=$(call "$api/scan" -d '{"prefix": "accounts/", "limit": 1, "cursor": '"$cursor"'}')
    echo "$page"
    cursor=$(echo "$page" | sed -E 's/.*"cursor":(null|"[^"]*").*/\1/')
    [ "$cursor" != null ] || break
done

echo '# Count a request in a window that ends after an hour, and write a login that expires.'
call "$api/add" -d '{"key": "limits/ada", "ttl": 3600}'
call -X PUT "$api/kv/limits/login?ttl=3600" -d ada

echo '# Count the keys of a prefix, and delete them.'
call "$api/count?prefix=limits/"
call "$api/delete_range" -d '{"prefix": "limits/"}'

echo '# Store binary data under a binary key, and read it back in base64.'
printf '\000\377' | call -X PUT "$api/kv/%FF%00" --data-binary @-
call "$api/scan" -d '{"encoding": "base64", "prefix": "/w=="}'

echo '# A missing key has the status 404.'
call -X DELETE "$api/kv/%FF%00"
curl --silent --output /dev/null --write-out '%{http_code}\n' "$api/kv/%FF%00"
