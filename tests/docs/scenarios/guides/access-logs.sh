# shellcheck shell=bash
configure us-east:1
start_cluster
atoll bucket create photos

block 'atoll bucket create logs'
prints 'logs.*photos/' atoll bucket logging photos

# The record arrives within the delivery interval.
echo meow | atoll object put - photos/cat.jpg
eventually atoll object get --recursive logs/photos delivered
grep -r 'REST.PUT.OBJECT cat.jpg' delivered

atoll bucket logging photos --disable
prints disabled atoll bucket logging photos
