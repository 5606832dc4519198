# Makes a cluster of the hosts in `nodes`, which have csvfs installed, with a volume and a virtual machine:
#   ansible-playbook -i inventory --become -e lun=/dev/mapper/mpatha cluster.yml
# The LUN is named as the first host sees it, and is formatted only if it is empty.
# The playbook only creates. Once the VM exists, a run leaves its state, settings, disk and volume as they are.
- name: A cluster with a virtual machine
  hosts: nodes
  gather_facts: false
  any_errors_fatal: true
  vars:
    api: http://localhost/v1
    first: "{{ groups.nodes[0] }}"
    cluster: prod
    disk_mib: 20480
    machine: {memory_mib: "2048", cpus: "2"}
  module_defaults:
    ansible.builtin.uri:
      {unix_socket: /run/csv/api.http, use_proxy: false, method: PUT, body_format: json, headers: {Prefer: wait=3600}, timeout: 3700}
  tasks:
    - name: Create the cluster
      ansible.builtin.uri: {url: "{{ api }}/cluster", body: {name: "{{ cluster }}"}}
      when: inventory_hostname == first
      register: answer
      changed_when: answer.json.changed | default(false)

    - name: List the cluster's nodes
      ansible.builtin.uri: {url: "{{ api }}/cluster", method: GET, status_code: [200, 409]}
      register: member

    - name: Join the other nodes
      when: member.json.name | default("") != cluster
      block:
        - name: Get a token
          ansible.builtin.uri: {url: "{{ api }}/join-tokens", method: POST}
          delegate_to: "{{ first }}"
          register: token
          no_log: true
        - name: Join
          ansible.builtin.uri: {url: "{{ api }}/cluster", body: {name: "{{ cluster }}", join_token: "{{ token.json.join_token }}"}}
          throttle: 1
          changed_when: true

    - name: Look for the VM
      ansible.builtin.uri: {url: "{{ api }}/vms/web", method: GET, status_code: [200, 404]}
      when: inventory_hostname == first
      register: vm

    - name: Create the volume, disk and VM
      ansible.builtin.uri: {url: "{{ api }}/{{ item.path }}", body: "{{ item.body }}"}
      when: inventory_hostname == first and vm.status == 404 and answer is not failed
      register: answer
      changed_when: answer.json.changed | default(false)
      loop:
        - {path: volumes/Machines, body: {lun: "{{ lun }}", online: true}}
        - {path: volumes/Machines/disks/web.img, body: "{{ {'size_mib': disk_mib | int} }}"}
        - path: vms/web?exists=false
          body: {running: true, properties: "{{ machine | combine({'disk': '/ClusterStorage/Machines/web.img'}) }}"}
