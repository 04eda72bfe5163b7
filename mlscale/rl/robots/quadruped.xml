<!-- Built-in quadruped: 12 actuated joints, 14.2 kg, primitive geoms only. Lengths in meters, angles in
     radians. With lower joint gains, the policy learns to stand still. -->
<mujoco model="quad12">
  <compiler angle="radian" autolimits="true"/>
  <option timestep="0.005" integrator="implicitfast" solver="Newton" iterations="4" ls_iterations="8"
          cone="pyramidal">
    <flag eulerdamp="disable"/>
  </option>

  <default>
    <joint damping="0.1" armature="0.01"/>
    <!-- Geoms collide only with the floor: self-collisions would double the simulation time. -->
    <geom contype="0" conaffinity="1" condim="3" rgba="0.25 0.32 0.42 1"/>
    <position kp="30" kv="0.8" forcerange="-33 33"/>
    <default class="abduction"><joint axis="1 0 0" range="-0.8 0.8"/></default>
    <default class="hip"><joint axis="0 1 0" range="-1 3"/></default>
    <default class="knee"><joint axis="0 1 0" range="-2.7 -0.6"/></default>
    <default class="thigh"><geom type="capsule" fromto="0 0 0 0 0 -0.2" size="0.02"/></default>
    <default class="shank"><geom type="capsule" fromto="0 0 0 0 0 -0.18" size="0.012"/></default>
    <default class="foot">
      <geom type="sphere" pos="0 0 -0.2" size="0.022" friction="0.8 0.02 0.01" rgba="0.85 0.37 0 1"/>
    </default>
  </default>

  <asset>
    <texture name="floor" type="2d" builtin="checker" rgb1="0.82 0.84 0.87" rgb2="0.7 0.73 0.77"
             width="256" height="256"/>
    <material name="floor" texture="floor" texrepeat="2 2" texuniform="true"/>
    <texture type="skybox" builtin="gradient" rgb1="0.9 0.93 0.97" rgb2="0.6 0.7 0.82" width="64"
             height="64"/>
  </asset>

  <worldbody>
    <light directional="true" pos="0 0 4" dir="0.3 0.4 -1" castshadow="false"/>
    <geom name="floor" type="plane" size="0 0 1" contype="1" conaffinity="0"
          friction="1 0.02 0.01" material="floor" rgba="1 1 1 1"/>
    <body name="base" pos="0 0 0.32">
      <freejoint name="root"/>
      <inertial pos="0 0 0" mass="6" diaginertia="0.03 0.09 0.1"/>
      <geom type="box" size="0.2 0.06 0.05"/>
      <body name="LF_hip" pos="0.18 0.05 0">
        <inertial pos="0 0 0" mass="0.7" diaginertia="0.0007 0.0007 0.0007"/>
        <joint name="LF_HAA" class="abduction"/>
        <body name="LF_thigh" pos="0 0.085 0">
          <inertial pos="0 0 -0.08" mass="1.1" diaginertia="0.006 0.006 0.0012"/>
          <joint name="LF_HFE" class="hip"/>
          <geom class="thigh"/>
          <body name="LF_shank" pos="0 0 -0.2">
            <inertial pos="0 0 -0.1" mass="0.25" diaginertia="0.002 0.002 0.0001"/>
            <joint name="LF_KFE" class="knee"/>
            <geom class="shank"/>
            <geom name="LF_foot" class="foot"/>
            <site name="LF_foot" pos="0 0 -0.2" size="0.03" group="4"/>
          </body>
        </body>
      </body>
      <body name="RF_hip" pos="0.18 -0.05 0">
        <inertial pos="0 0 0" mass="0.7" diaginertia="0.0007 0.0007 0.0007"/>
        <joint name="RF_HAA" class="abduction"/>
        <body name="RF_thigh" pos="0 -0.085 0">
          <inertial pos="0 0 -0.08" mass="1.1" diaginertia="0.006 0.006 0.0012"/>
          <joint name="RF_HFE" class="hip"/>
          <geom class="thigh"/>
          <body name="RF_shank" pos="0 0 -0.2">
            <inertial pos="0 0 -0.1" mass="0.25" diaginertia="0.002 0.002 0.0001"/>
            <joint name="RF_KFE" class="knee"/>
            <geom class="shank"/>
            <geom name="RF_foot" class="foot"/>
            <site name="RF_foot" pos="0 0 -0.2" size="0.03" group="4"/>
          </body>
        </body>
      </body>
      <body name="LH_hip" pos="-0.18 0.05 0">
        <inertial pos="0 0 0" mass="0.7" diaginertia="0.0007 0.0007 0.0007"/>
        <joint name="LH_HAA" class="abduction"/>
        <body name="LH_thigh" pos="0 0.085 0">
          <inertial pos="0 0 -0.08" mass="1.1" diaginertia="0.006 0.006 0.0012"/>
          <joint name="LH_HFE" class="hip"/>
          <geom class="thigh"/>
          <body name="LH_shank" pos="0 0 -0.2">
            <inertial pos="0 0 -0.1" mass="0.25" diaginertia="0.002 0.002 0.0001"/>
            <joint name="LH_KFE" class="knee"/>
            <geom class="shank"/>
            <geom name="LH_foot" class="foot"/>
            <site name="LH_foot" pos="0 0 -0.2" size="0.03" group="4"/>
          </body>
        </body>
      </body>
      <body name="RH_hip" pos="-0.18 -0.05 0">
        <inertial pos="0 0 0" mass="0.7" diaginertia="0.0007 0.0007 0.0007"/>
        <joint name="RH_HAA" class="abduction"/>
        <body name="RH_thigh" pos="0 -0.085 0">
          <inertial pos="0 0 -0.08" mass="1.1" diaginertia="0.006 0.006 0.0012"/>
          <joint name="RH_HFE" class="hip"/>
          <geom class="thigh"/>
          <body name="RH_shank" pos="0 0 -0.2">
            <inertial pos="0 0 -0.1" mass="0.25" diaginertia="0.002 0.002 0.0001"/>
            <joint name="RH_KFE" class="knee"/>
            <geom class="shank"/>
            <geom name="RH_foot" class="foot"/>
            <site name="RH_foot" pos="0 0 -0.2" size="0.03" group="4"/>
          </body>
        </body>
      </body>
    </body>
  </worldbody>

  <actuator>
    <position name="LF_HAA" joint="LF_HAA"/>
    <position name="LF_HFE" joint="LF_HFE"/>
    <position name="LF_KFE" joint="LF_KFE"/>
    <position name="RF_HAA" joint="RF_HAA"/>
    <position name="RF_HFE" joint="RF_HFE"/>
    <position name="RF_KFE" joint="RF_KFE"/>
    <position name="LH_HAA" joint="LH_HAA"/>
    <position name="LH_HFE" joint="LH_HFE"/>
    <position name="LH_KFE" joint="LH_KFE"/>
    <position name="RH_HAA" joint="RH_HAA"/>
    <position name="RH_HFE" joint="RH_HFE"/>
    <position name="RH_KFE" joint="RH_KFE"/>
  </actuator>

  <sensor>
    <touch name="LF_foot" site="LF_foot"/>
    <touch name="RF_foot" site="RF_foot"/>
    <touch name="LH_foot" site="LH_foot"/>
    <touch name="RH_foot" site="RH_foot"/>
  </sensor>

  <keyframe>
    <key name="home" qpos="0 0 0.31 1 0 0 0 0 0.8 -1.5 0 0.8 -1.5 0 0.8 -1.5 0 0.8 -1.5"
         ctrl="0 0.8 -1.5 0 0.8 -1.5 0 0.8 -1.5 0 0.8 -1.5"/>
  </keyframe>
</mujoco>
