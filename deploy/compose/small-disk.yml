# Gives ap-south a small tmpfs volume for the full-disk drill. Stopping the container erases it.
volumes:
  ap-south-1:
    driver: local
    driver_opts:
      type: tmpfs
      device: tmpfs
      # [storage] disk_reserve_bytes is 256 MiB, so writes are rejected once 64 MiB is in use.
      o: size=320m,uid=10001,gid=10001,mode=0700
