# The known races, for prove.sh. `describe NAME` sets the commit that fixed the race, the module's
# path in Linux, the modules to load and the commands that prepare the guest. `put_back` edits the
# source in the current folder so that the race is there again.
known='timer-select timer-read seq-port pcm-free zram-stat can-filter vsock-size hdlc-flush
	fuse-interrupt uhid-input vivid-stop loop-stack'

# within FILE FUNCTION SED-COMMAND
within() {
	cp "$1" "$1.before"
	sed -i "/^[a-z].*[ *]$2(.*[^;]\$/,/^}/ { $3
		}" "$1"
	! cmp -s "$1" "$1.before" || fail "$2 in $1 has changed: update known/list.sh"
}

describe() {
	prepare=
	case $1 in
	timer-select)
		fix=af368027a49a module=sound/core/snd-timer load=snd-timer
		put_back() { within timer.c snd_timer_user_ioctl /ioctl_lock/d; } ;;
	timer-read)
		fix=d11662f4f798 module=sound/core/snd-timer load=snd-timer
		put_back() { within timer.c snd_timer_user_read /ioctl_lock/d; } ;;
	seq-port)
		fix=71105998845f module=sound/core/seq/snd-seq load=snd-seq
		put_back() {
			within seq_ports.c snd_seq_create_port /snd_use_lock_use/d
			within seq_clientmgr.c snd_seq_ioctl_create_port /snd_seq_port_unlock/d
			# A later lock hides the race.
			within seq_clientmgr.c snd_seq_ioctl /ioctl_mutex/d
		} ;;
	pcm-free)
		fix=92ee3c60ec9f module=sound/core/snd-pcm load='snd-pcm snd-aloop'
		put_back() {
			within pcm_native.c snd_pcm_hw_free \
				's/snd_pcm_buffer_access_lock(.*)/0/; /snd_pcm_buffer_access_unlock/d'
		} ;;
	zram-stat)
		fix=5863e10b441e module=drivers/block/zram/zram load=zram
		put_back() { within zram_drv.c mm_stat_show /init_lock/d; } ;;
	can-filter)
		fix=efe7cf828039 module=net/can/j1939/can-j1939 load='vcan can-j1939'
		prepare='ip link add dev vcan0 type vcan; ip link set vcan0 up;'
		put_back() { within socket.c j1939_sk_match_filter /filters_lock/d; } ;;
	vsock-size)
		fix=c518adafa39f module=net/vmw_vsock/vsock load='vsock vsock_loopback vhost_vsock'
		put_back() {
			within af_vsock.c vsock_connectible_setsockopt '/\tlock_sock/ { h; d }; /transport = /G'
		} ;;
	hdlc-flush)
		fix=82f2341c94d2 module=drivers/tty/n_hdlc load=n_hdlc
		prepare='mkdir -p /dev/pts; mount -t devpts none /dev/pts;'
		# A frame that has to wait is kept in a field without a lock.
		put_back() {
			sed -i '/^struct n_hdlc {/a struct n_hdlc_buf *waiting;' n_hdlc.c
			within n_hdlc.c n_hdlc_send_frames 's/^\ttbuf = /&n_hdlc->waiting ?: /
				s/n_hdlc_buf_return(.*)/n_hdlc->waiting = tbuf/
				/n_hdlc_buf_put/a n_hdlc->waiting = NULL;'
			within n_hdlc.c flush_tx_queue '/^}/i buf = n_hdlc->waiting;\
				if (buf) {\nn_hdlc_buf_put(&n_hdlc->tx_free_buf_list, buf);\nn_hdlc->waiting = NULL;\n}'
		} ;;
	fuse-interrupt)
		fix=e1e71c168813 module=fs/fuse/fuse load=fuse
		put_back() { within dev.c fuse_read_interrupt '/spin_unlock/d; /list_del_init/a spin_unlock(&fiq->lock);'; } ;;
	uhid-input)
		fix=4ea5763fb79e module=drivers/hid/uhid load=uhid prepare='dmesg -n 1;'
		put_back() {
			within uhid.c uhid_device_add_worker \
				'/WRITE_ONCE/i hid_destroy_device(uhid->hid);\nuhid->hid = NULL;'
		} ;;
	vivid-stop)
		fix=6dcd5d7a7a29 module=drivers/media/test-drivers/vivid/vivid load=vivid
		put_back() {
			within vivid-kthread-cap.c vivid_stop_generating_vid_cap \
				's/^\tkthread_stop/mutex_unlock(\&dev->mutex);\n&/; /_cap = NULL;/a mutex_lock(&dev->mutex);'
		} ;;
	loop-stack)
		fix=3ce6e1f662a9 module=drivers/block/loop load=loop
		put_back() {
			within loop.c loop_global_lock_killable '/^{/a global = false;'
			within loop.c loop_global_unlock '/^{/a global = false;'
		} ;;
	*) fail "there is no race $1; known are $(echo $known)" ;;
	esac
}
