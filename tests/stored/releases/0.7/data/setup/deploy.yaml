# Brings every node and nginx gateway in line with deployment.toml and the files beside it:
#
#   ansible-playbook -i cluster/inventory.yaml cluster/deploy.yaml
#
#   -e tidegate_restart=true          restarts the nodes even if nothing requires it
#   -e tidegate_rejoin_seconds=30     how long gateways take to use a restarted node again; nginx needs 10
#   -e tidegate_options='"--ca …"'    options for the commands that a node sends to its own admin listener
#
# `tidegate setup` overwrites its copy of this file.
#
# Each host receives its files in /var/lib/tidegate-deploy first. A file named `restart` or `reload` is created there
# before anything is installed, and removed once that has taken effect, so the next run finishes an interrupted one.
---
- name: Regenerate the files
  hosts: all
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Refuse check mode
      ansible.builtin.fail:
        msg: This playbook has no --check. To preview, run `tidegate setup --out {{ inventory_dir }}`, which lists the changed files.
      when: ansible_check_mode

    - name: Run tidegate setup  # noqa: run-once[task]
      ansible.builtin.command:
        argv: [tidegate, setup, --out, "{{ inventory_dir }}"]
      delegate_to: localhost
      become: false
      run_once: true
      register: generated
      changed_when: "'Nothing changed.' not in generated.stdout_lines"

    # A gateway that kept an old check token would reject every request.
    - name: Show its warnings  # noqa: run-once[task]
      ansible.builtin.debug:
        var: generated.stderr_lines
      run_once: true
      when: generated.stderr != ''
      failed_when: "'leaves out the gateway' in generated.stderr"

    - name: Read the new inventory
      ansible.builtin.meta: refresh_inventory

- name: Validate on every host
  hosts: tidegate_nodes:tidegate_gateways
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars: &vars
    ansible_pipelining: true
    stage: /var/lib/tidegate-deploy
    admin: --url {{ tidegate_admin_url | quote }} {{ tidegate_options | default('') }}
  tasks:
    # One archive is many times faster than copying file by file.
    - name: Send the files
      ansible.builtin.shell:
        cmd: |
          set -euo pipefail
          umask 077
          rm -rf {{ stage }}/{{ item.to }}
          mkdir -p {{ stage }}/{{ item.to }}
          base64 -d | tar -xz --no-same-owner -C {{ stage }}/{{ item.to }}
        stdin: "{{ lookup('pipe', 'COPYFILE_DISABLE=1 tar -czhf - -C ' ~ (inventory_dir ~ '/' ~ item.from) | quote ~ ' . | base64') }}"
        executable: /bin/bash
      loop:
        - {group: tidegate_nodes, from: "{{ tidegate_region }}", to: node}
        - {group: tidegate_gateways, from: "nginx/{{ tidegate_region }}", to: nginx}
      when: item.group in group_names
      changed_when: false
      no_log: true

    - name: Validate the gateways
      when: "'tidegate_gateways' in group_names"
      block:
        - name: Compare their files with the folder
          ansible.builtin.shell:
            chdir: "{{ stage }}"
            stdin: "{{ lookup('file', inventory_dir ~ '/check-token') }}"
            executable: /bin/bash
            cmd: |
              set -o pipefail
              token=/etc/nginx/tidegate-token.conf
              [ ! -e installed ] || ! grep -qs '"' $token || tr -d '\r' | grep . | grep -qFf - $token ||
                echo 'This gateway still sends a check token that the file no longer has. See "Rotate tokens" in the operations guide.'
              for file in $(find installed -type f -printf '%P\n' 2>/dev/null); do
                [ ! -e "/etc/nginx/$file" ] || cmp -s "installed/$file" "/etc/nginx/$file" || cmp -s "nginx/$file" "/etc/nginx/$file" ||
                  echo "/etc/nginx/$file was edited. Move it beside deployment.toml to keep the edit, or delete it."
              done
          register: differences
          changed_when: false
          no_log: true

        - name: Stop if they differ
          ansible.builtin.fail:
            msg: "{{ differences.stdout }}"
          when: differences.stdout != ''

    - name: Validate the nodes
      when: "'tidegate_nodes' in group_names"
      block:
        - name: Send the build
          ansible.builtin.copy:
            src: "{{ tidegate_binary }}"
            dest: "{{ stage }}/tidegate"
            mode: "0755"
          diff: false

        - name: Check the new files with the new build
          ansible.builtin.shell:
            chdir: "{{ stage }}"
            executable: /bin/bash
            cmd: |
              set -euo pipefail
              refuse() { echo "$1 See \"$2\" in the operations guide." >&2; exit 1; }
              has_first() { head -n 1 "$1" | grep -qxFf - "$2"; }
              STATE_DIRECTORY=/var/lib/tidegate ./tidegate serve --check --config node/node.toml >&2

              if ! systemctl is-active --quiet tidegate; then echo down; exit; fi
              old=/etc/tidegate
              [ ! -e $old/hash-key ] || cmp -s $old/hash-key node/hash-key ||
                refuse "The hash key has changed, which would orphan all usage." "Move usage to a new store"
              has_first $old/secret node/secret && has_first node/secret $old/secret ||
                refuse "Nodes would refuse each other, because the secret file skips a step." "Rotate the cluster secret"
              [ ! -e $old/check-token ] || [ ! -e node/check-token ] || has_first $old/check-token node/check-token ||
                refuse "Gateways still send a check token that the file no longer has." "Rotate tokens"

              if ./tidegate ready {{ admin }} >&2; then echo ready; elif [ -e restart ]; then echo down; else echo unready; fi
          register: node
          changed_when: false
          failed_when: false

        - name: Stop if the files are invalid
          ansible.builtin.fail:
            msg: "{{ node.stderr | default('', true) or node.msg }}"
          when: node.rc | default(1) != 0

        - name: Sort the nodes by their state
          ansible.builtin.group_by:
            key: tidegate_{{ node.stdout }}
          changed_when: false

        - name: Read the cluster's regions
          ansible.builtin.command: "{{ stage }}/tidegate cluster regions {{ admin }} --token-file /etc/tidegate/admin-token"
          when: node.stdout == 'ready'
          register: listed
          changed_when: false
          tags: regions

        - name: Refuse to drop a region
          ansible.builtin.fail:
            msg: >-
              deployment.toml lacks the region {{ dropped | join(', ') }}. Put it back, or first remove it with
              `tidegate cluster regions --remove`. If it is deployed by other means, pass --skip-tags regions.
          vars:
            dropped: "{{ listed.stdout | default('') | regex_findall('(?m)^(\\S+) +[1-9]\\d* ') | difference(tidegate_weights | list) }}"
          when: dropped | length > 0
          tags: regions

# These nodes serve nothing yet, so they start together. Their siblings can then restart without leaving a gap.
- name: Start the nodes that are new or down
  hosts: "{{ groups.tidegate_down | default('!all') }}"
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars: *vars
  tasks:
    - name: Create the user
      ansible.builtin.user:
        name: tidegate
        system: true
        create_home: false
        shell: /usr/sbin/nologin

    - &install
      name: Install, and reload or restart
      ansible.builtin.shell:
        chdir: "{{ stage }}"
        executable: /bin/bash
        cmd: |
          set -euo pipefail
          # Nodes watch their files, so each is replaced in one step.
          put() { cmp -s "$2" "$3" || { touch reload; install -D -g tidegate -m "$1" "$2" "$3.new"; mv "$3.new" "$3"; }; }
          startup_settings() { (cd "$1" && cat node.toml tidegate.service && sed 's|://.*@|://|' redis-url) 2>/dev/null; }

          systemctl is-active --quiet tidegate && cmp -s tidegate /usr/local/bin/tidegate &&
            [ "$(startup_settings node)" = "$(startup_settings /etc/tidegate)" ] &&
            [ {{ tidegate_restart | default(false) | bool }} = False ] || touch restart

          put 755 tidegate /usr/local/bin/tidegate
          find node -type f -printf '%P\n' | while read -r file; do put 640 "node/$file" "/etc/tidegate/$file"; done

          if [ -e restart ]; then
            systemctl enable --quiet /etc/tidegate/tidegate.service
            systemctl daemon-reload
            systemctl restart tidegate
            echo restarted
          elif [ -e reload ]; then
            systemctl reload tidegate
            echo reloaded
          fi
          rm -f reload
      register: installed
      changed_when: installed.stdout != ''

# A new region's nodes take their own settings for granted, so this goes to the first node that disagrees.
- name: Admit new regions, and set the weights
  hosts: "{{ groups.tidegate_ready | default('!all') }}"
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars: *vars
  tags: regions
  tasks:
    - name: Compare the weights with deployment.toml
      ansible.builtin.set_fact:
        region_changes: >-
          {%- set current = dict(listed.stdout | regex_findall('(?m)^(\S+) +(\d+) ')) -%}
          {%- for region, weight in tidegate_weights.items() if current.get(region) != weight | string -%}
          {{ ' --weight' if region in current else ' --add' }} {{ region | quote }}={{ weight }}
          {%- endfor -%}

    - name: Change the regions
      ansible.builtin.command: "{{ stage }}/tidegate cluster regions {{ region_changes }} {{ admin }} --token-file /etc/tidegate/admin-token"
      vars:
        disagreeing: "{{ ansible_play_hosts | map('extract', hostvars) | selectattr('region_changes') | map(attribute='inventory_hostname') | list }}"
      when: inventory_hostname in disagreeing[:1]
      changed_when: true

- name: Wait for the started nodes
  hosts: "{{ groups.tidegate_down | default('!all') }}"
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars: *vars
  tasks:
    - &wait
      name: Wait until the node is ready, and the gateways use it again
      ansible.builtin.shell:
        chdir: "{{ stage }}"
        cmd: ./tidegate ready --wait 90s {{ admin }} && sleep {{ tidegate_rejoin_seconds | default(10) | int }} && rm restart
      when: installed.stdout == 'restarted'
      changed_when: true

# A region's other node may be dead, so gateways must know its replacement before the survivor restarts.
- name: Give the gateways the current nodes
  hosts: tidegate_gateways
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars:
    <<: *vars
    only_upstream: true
  tasks:
    - &nginx
      name: Install, test and reload nginx
      ansible.builtin.shell:
        chdir: "{{ stage }}"
        cmd: |
          set -eu
          {% if only_upstream | default(false) %}
          files=conf.d/tidegate.conf
          [ -e /etc/nginx/$files ] || exit 0
          {% else %}
          files=$(find nginx -type f -printf '%P\n')
          {% endif %}
          # `previous` has the replaced files until nginx has loaded the new ones. An empty one did not exist.
          for file in $files; do
            if cmp -s "nginx/$file" "/etc/nginx/$file"; then continue; fi
            [ -e "previous/$file" ] || install -D -m 600 "$(ls "/etc/nginx/$file" 2>/dev/null || echo /dev/null)" "previous/$file"
            install -D -m 600 "nginx/$file" "/etc/nginx/$file"
          done
          record() { for file in $files; do install -D -m 600 "nginx/$file" "installed/$file"; done; }
          [ -e previous ] || { record; exit 0; }

          if ! nginx -t; then
            for file in $(find previous -type f -printf '%P\n'); do
              if [ -s "previous/$file" ]; then cp "previous/$file" "/etc/nginx/$file"; else rm -f "/etc/nginx/$file"; fi
            done
            exit 1
          fi
          systemctl reload nginx
          # Files from before the first run may have edits.
          if [ -e installed/tidegate-token.conf ]; then rm -r previous; else mv previous "replaced-$(date +%s)"; fi
          record
          echo reloaded
      register: gateway
      changed_when: gateway.stdout != ''

- name: Update the running nodes, one at a time
  # Those that are not ready go first. Ansible would warn about the name of an empty group.
  hosts: "{{ groups.tidegate_unready | default([]) + groups.tidegate_ready | default([]) | sort or '!all' }}"
  serial: 1
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars: *vars
  tasks:
    - *install
    - *wait

# By now, every node accepts the check token and trusts the gateway.
- name: Update the gateways
  hosts: tidegate_gateways
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars: *vars
  tasks:
    - *nginx

- name: Check the cluster
  hosts: tidegate_nodes
  gather_facts: false
  any_errors_fatal: true
  become: true
  vars: *vars
  tasks:
    - name: Wait until tidegate status reports no problem  # noqa: run-once[task]
      ansible.builtin.command: "{{ stage }}/tidegate status {{ admin }} --token-file /etc/tidegate/admin-token --json"
      run_once: true
      register: health
      # No deployment can end an incident, such as that of a dead host.
      until: >-
        health.rc in [0, 1] and health.stdout != ''
        and (health.stdout | from_json).problems | rejectattr('kind', 'eq', 'incident') | list == []
      failed_when: >-
        health.stdout == '' or (health.stdout | from_json).problems | rejectattr('kind', 'eq', 'incident') | list != []
      # A node that died counts as a problem for a minute.
      retries: 40
      delay: 2
      changed_when: false
