# What a fork takes, by the guest's clock: commands for a guest.
now() {
    read -r up rest < /proc/uptime
    now=$((${up%.*} * 100 + 1${up#*.} - 100))
}
turns=2000
measure() {
    now
    began=$now
    i=0
    while [ $i -lt $turns ]; do
        $1
        i=$((i + 1))
    done
    now
    took=$(((now - began) * 10000 / turns))
}
subshell() { ( : ); }
measure :
alone=$took
for what in subshell /bin/true; do
    measure $what
    echo "$what: $((took - alone)) us"
done
