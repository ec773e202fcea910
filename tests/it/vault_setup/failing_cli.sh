#!/bin/sh
# A stand-in for the Vault CLI. If its arguments begin with $FAIL_ON, it exits with $FAIL_WITH instead of running $CLI.
case "$*" in
    "$FAIL_ON"*) exit "$FAIL_WITH" ;;
esac
exec "$CLI" "$@"
