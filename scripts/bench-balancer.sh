#!/bin/bash
# Compares a LoadBalancer with a plainly configured HAProxy, on one node of a lab with 32 back ends. Needs root.
# Exits with 1 if the median ratio of their request rates is below 0.95.
#
#   scripts/bench-balancer.sh PROGRAMS [ROUNDS]
set -euo pipefail
rounds=${2:-9}

if [[ $1 != --on-node ]]; then
    csvctl=$(realpath "$1/csvctl")
    "$csvctl" lab up --name "lb$$" --size 256M >/dev/null
    trap '"$csvctl" lab down --name "lb$$" >/dev/null' EXIT
    "$csvctl" lab exec --name "lb$$" n1 -- "$(realpath "$0")" --on-node "$rounds"
    exit
fi

cd /run/csv
own=$(csvctl api GET /v1/nodes/n1 | jq -r .address)
shared=${own%.*}.100
ports=({9001..9032})
defaults=$'defaults\n mode http\n timeout connect 5s\n timeout client 50s\n timeout server 50s'
printf '%s\n' global ' maxconn 1000' "$defaults" 'frontend service' " bind $own:${ports[0]}-${ports[-1]}" \
    ' http-request return status 200 content-type text/plain string ok' >service.cfg
haproxy -D -f service.cfg

csvctl group add bench --preferred n1 >/dev/null
csvctl resource add ip --group bench --type IPAddress --set "address=$shared/24" >/dev/null
csvctl resource add lb --group bench --type LoadBalancer --depends '[ip]' --possible n1 --set listen=80 --set port=9001 \
    --set mode=http --set nodes=none --set "servers=$(printf "$own:%s," "${ports[@]}")" >/dev/null
csvctl group online bench >/dev/null

printf '%s\n' global ' maxconn 1000' "$defaults" 'listen plain' " bind $shared:81" ' balance leastconn' ' option forwardfor' >plain.cfg
for port in "${ports[@]}"; do echo " server s$port $own:$port check"; done >>plain.cfg
haproxy -D -f plain.cfg

rate() {
    wrk --threads 1 --connections 32 --duration 2 "http://$shared:$1/" |
        awk '/Non-2xx|Socket errors/ { print >"/dev/stderr"; exit 1 } /^Requests/ { print $2 }'
}

for ((round = 0; round < rounds; round++)); do
    ours=$(rate 80)
    plain=$(rate 81)
    awk -v ours="$ours" -v plain="$plain" 'BEGIN { print ours / plain, ours, plain }'
done | sort --general-numeric-sort | awk '
    { ratios[NR] = $1; printf "LoadBalancer %6d/s   plain HAProxy %6d/s   ratio %.2f\n", $2, $3, $1 }
    END { median = ratios[int((NR + 1) / 2)]; printf "median ratio: %.2f (target: 0.95 or more)\n", median; exit median < 0.95 }'
