#!/bin/sh
# Creates the account and the spool directory of the service `spooler`.
set -eu
groupadd --system spooler
useradd --system --gid spooler --home-dir /var/lib/spooler spooler
mkdir /var/lib/spooler
options=size=1m,mode=700,uid=$(id -u spooler)
echo "spool /var/lib/spooler tmpfs $options 0 0" >> /etc/fstab
mount /var/lib/spooler
