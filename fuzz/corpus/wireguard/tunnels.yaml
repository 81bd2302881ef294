wg0:
  vip: 10.0.0.100/24
  privateKey: AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=
  peerPublicKey: AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=
  peerEndpoint: 203.0.113.1:51820
  allowedIPs:
    - 10.0.0.0/24
    - 172.16.0.0/12
  listenPort: 51820
wg1:
  vip: fd00::100/64
  privateKey: AwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwM=
  peerPublicKey: AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=
  peerEndpoint: hub.example:51820
  allowedIPs: ["::/0", 0.0.0.0/0]
  listenPort: 51821
