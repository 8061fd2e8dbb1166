# What ordinary programs take, by the guest's clock: commands for a guest.
now() {
    read -r up rest < /proc/uptime
    now=$((${up%.*} * 100 + 1${up#*.} - 100))
}
measure() {
    now
    began=$now
    eval "$2" > /dev/null
    now
    echo "$1: $(((now - began) * 10)) ms"
}
dd if=/dev/urandom of=/tmp/noise bs=1M count=8 2> /dev/null
i=0
while [ $i -lt 20000 ]; do
    echo "line $((i * 7919 % 20000)) of some text"
    i=$((i + 1))
done > /tmp/text
measure gzip 'gzip -c /tmp/noise'
measure sha256sum 'sha256sum /tmp/noise /tmp/noise'
measure sort 'sort /tmp/text; sort -r /tmp/text; sort -n /tmp/text'
measure awk "awk '{ n[\$2 % 97] += length } END { for (k in n) print k, n[k] }' /tmp/text /tmp/text /tmp/text"
measure shell 'i=0; while [ $i -lt 300 ]; do cat /etc/rc | grep -c mount; i=$((i + 1)); done'
