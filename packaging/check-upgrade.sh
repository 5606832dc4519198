# shellcheck shell=sh
# Runs before a package replaces the programs. It refuses an upgrade in place that the new csvd could not continue.
# The Debian and RPM scripts include this text, because the files of the new package are not there yet.

# Prints each program of csvfs that runs from a file whose path ends in $1.
csvfs_running() {
	readlink "${CSV_PROC:-/proc}"/[0-9]*/exe 2>/dev/null |
		sed -n -E "s,^/usr/libexec/csvfs/(csvd|csvfs|csv-rhs)([.;][^/ ]*)?$1\$,\\1,p" | sort -u | xargs
}

csvfs_refuse() {
	echo "csvfs: cannot upgrade this node in place, because $1." >&2
	echo "csvfs: $2, then install the package again. See /usr/share/doc/csvfs/docs/upgrading.md." >&2
	exit 1
}

csvfs_outdated=$(csvfs_running ' \(deleted\)')
if [ -n "$csvfs_outdated" ]; then
	csvfs_refuse "these processes are older than the installed package: $csvfs_outdated" \
		"Run 'csvctl volume renew VOLUME' for each volume, or drain the node and run 'systemctl restart csvd'"
fi
case $(csvfs_running '') in *csvfs* | *csv-rhs*)
	csvfs_level=$(csvctl cluster status --json 2>/dev/null | sed -n -E 's/.*"feature_level": *([0-9]+).*/\1/p' | head -n 1)
	if [ "${csvfs_level:-0}" -lt 11 ]; then
		csvfs_refuse "its cluster does not report feature level 11 or higher (found: ${csvfs_level:-none})" \
			"Check that csvd runs, and try 'csvctl cluster update-level'. Otherwise stop the VMs and run 'systemctl stop csvd' on every node"
	fi
	;;
esac
