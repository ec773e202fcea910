#!/usr/bin/env bash
# Runs on a machine, and sets up swtpm as its TPM. `Machine::add_tpm` has copied the programs.
#
# A test controls the TPM through:
#   /etc/firmware     Measured into PCR 7 at each boot. Changing it is like updating a Secure Boot database.
#   /var/lib/swtpm    The TPM's state. Deleting it is like moving the disk to another machine.
#   swtpm.service     Stopping or masking it is like a TPM that does not respond.
set -euo pipefail
tcti=swtpm:host=127.0.0.1,port=2321

ldconfig
echo original >/etc/firmware

cat >/usr/lib/systemd/system/swtpm.service <<END
[Unit]
Before=vault-kms-proxy-state-key.service

[Service]
Type=forking
StateDirectory=swtpm
Environment=TPM2TOOLS_TCTI=$tcti
ExecStart=swtpm socket --tpm2 --tpmstate dir=/var/lib/swtpm --flags not-need-init,startup-clear --daemon \\
    --server type=tcp,port=2321,bindaddr=127.0.0.1 --ctrl type=tcp,port=2322,bindaddr=127.0.0.1
# Each power cut counts as a failed authorization, and by default swtpm allows only three.
ExecStartPost=tpm2 dictionarylockout --setup-parameters --max-tries 100 --recovery-time 1 --lockout-recovery-time 1
ExecStartPost=tpm2 pcrevent 7 /etc/firmware

[Install]
WantedBy=multi-user.target
END

# There is no /dev/tpmrm0, so this wrapper does the work of the kernel's resource manager: it frees what an earlier
# process has left in the TPM's memory.
mv /usr/bin/systemd-creds /usr/bin/systemd-creds.real
cat >/usr/bin/systemd-creds <<END
#!/bin/sh
for handles in --transient-object --loaded-session --saved-session; do
    tpm2 flushcontext --tcti=$tcti "\$handles" 2>/dev/null
done
SYSTEMD_TPM2_DEVICE=$tcti exec /usr/bin/systemd-creds.real "\$@"
END
chmod +x /usr/bin/systemd-creds

# For units with LoadCredentialEncrypted=, which systemd decrypts itself.
mkdir -p /etc/systemd/system.conf.d
printf '[Manager]\nManagerEnvironment=SYSTEMD_TPM2_DEVICE=%s\n' "$tcti" >/etc/systemd/system.conf.d/tpm.conf
systemctl daemon-reexec
systemctl enable --now swtpm
