# deploy/package defines the macros that begin with pgherd_, and has put the files below pgherd_root.
Name: pgherd
Version: %{pgherd_version}
Release: 1
Summary: Automatic failover for PostgreSQL, compatible with Patroni
License: %{pgherd_license}
AutoReqProv: no
Requires: glibc >= %{pgherd_glibc}, libgcc_s.so.1()(64bit), systemd

# The files are complete: nothing is stripped, compressed again, or linked for debuggers.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# The same sources give the same bytes.
%global _buildhost pgherd
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

%description
The agent pgherd runs beside each PostgreSQL server of a cluster. It creates,
clones, promotes or rewinds the server. The operator's tool is pgherdctl.

%install
cp -a %{pgherd_root}/. %{buildroot}

# The scripts are those of the Debian package. The argument of rpm is the number of installed versions afterwards.
%post
if [ "$1" = 1 ]; then set -- configure; else set -- configure earlier; fi
%include %{pgherd_scripts}/postinst

%preun
[ "$1" = 0 ] || exit 0
set -- remove
%include %{pgherd_scripts}/prerm

%postun
set -- remove
%include %{pgherd_scripts}/postrm

%files -f %{pgherd_files}
%dir /usr/share/pgherd
%dir /usr/share/pgherd/completions
